//! A file for systemd's `EnvironmentFile=`. Changing a variable keeps the operator's other lines as
//! they are.

use crate::SetupError;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Environment(Vec<String>);

fn variable(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line
        .split_once('=')
        .filter(|_| !line.trim_start().starts_with(['#', ';']))?;
    let value = value.trim();
    let unquoted = ['"', '\'']
        .into_iter()
        .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    Some((name.trim(), unquoted.unwrap_or(value)))
}

impl Environment {
    pub fn parse(text: &str) -> Environment {
        Environment(text.lines().map(str::to_owned).collect())
    }

    pub fn variables(&self) -> impl Iterator<Item = (String, String)> {
        self.0
            .iter()
            .filter_map(|line| variable(line))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .rev()
            .filter_map(|line| variable(line))
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value)
    }

    /// Fails for a value that could add a line or end its quotes.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), SetupError> {
        if value
            .chars()
            .any(|c| c.is_control() || "\"'\\$`".contains(c))
        {
            return Err(SetupError::Value {
                name: name.to_owned(),
            });
        }
        if self.get(name) != Some(value) {
            self.remove(name);
            self.0.push(if value.contains(' ') {
                format!("{name}=\"{value}\"")
            } else {
                format!("{name}={value}")
            });
        }
        Ok(())
    }

    pub fn remove(&mut self, name: &str) {
        self.0
            .retain(|line| variable(line).is_none_or(|(known, _)| known != name));
    }

    pub fn text(&self) -> String {
        self.0
            .iter()
            .flat_map(|line| [line.as_str(), "\n"])
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_lines_stay_and_values_cannot_add_lines() {
        let mut file = Environment::parse("# A=0\nA=1\n B = 'two'\nA=3");
        assert_eq!((file.get("A"), file.get("B")), (Some("3"), Some("two")));
        file.set("B", "two").unwrap();
        file.set("A", "x y").unwrap();
        assert_eq!(file.text(), "# A=0\n B = 'two'\nA=\"x y\"\n");
        assert!(file.set("A", "x\nLD_PRELOAD=/x").is_err() && file.set("A", "\"").is_err());
    }
}
