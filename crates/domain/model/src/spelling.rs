//! Suggests the name that somebody probably meant.

/// Longer names are not compared, which bounds the work.
const MAX_BYTES: usize = 253;

/// How often each letter occurs in a name. All letters outside of ASCII count as one.
#[derive(Clone, Copy)]
struct LetterCounts([u8; 128]);

impl LetterCounts {
    fn of(name: &str) -> Self {
        let mut counts = LetterCounts([0; 128]);
        for letter in name.chars() {
            let count = counts.count_of(letter);
            *count = count.saturating_add(1);
        }
        counts
    }

    fn count_of(&mut self, letter: char) -> &mut u8 {
        &mut self.0[(letter as usize).min(127)]
    }

    /// The number of these letters that another name lacks. Each is a mistake.
    fn lacking_in(mut self, other: &str) -> usize {
        for letter in other.chars() {
            let count = self.count_of(letter);
            *count = count.saturating_sub(1);
        }
        self.0.into_iter().map(usize::from).sum()
    }
}

/// The known name that differs least from a misspelt one, if it is close. Case does not count, and
/// two swapped letters are one mistake.
pub fn closest<T: AsRef<str>>(given: &str, known: impl IntoIterator<Item = T>) -> Option<T> {
    if given.len() > MAX_BYTES {
        return None;
    }
    let most = ((given.len() + 2) / 5).min(3);
    let given = given.to_lowercase();
    let letters = LetterCounts::of(&given);

    let similar = known
        .into_iter()
        .filter(|name| name.as_ref().len().abs_diff(given.len()) <= most);
    let measured = similar.filter_map(|name| {
        let lower = name.as_ref().to_lowercase();
        // The distance costs the product of both lengths, and a mesh has thousands of names.
        (letters.lacking_in(&lower) <= most).then(|| (strsim::osa_distance(&given, &lower), name))
    });
    measured
        .filter(|(mistakes, _)| *mistakes <= most)
        .min_by_key(|(mistakes, _)| *mistakes)
        .map(|(_, name)| name)
}

/// The end of a message that names the [`closest`], or nothing.
pub fn suggestion<T: AsRef<str>>(given: &str, known: impl IntoIterator<Item = T>) -> String {
    closest(given, known)
        .filter(|name| name.as_ref() != given)
        .map(|name| format!("; did you mean {}?", name.as_ref()))
        .unwrap_or_default()
}

#[test]
fn only_close_names_are_suggested() {
    let of = |given: &str| {
        closest(
            given,
            [
                "default",
                "checkout",
                "web",
                "db",
                "requestTimeout",
                "idleTimeout",
            ],
        )
    };
    let found = ["defualt", "chekout", "wbe", "DB", "requestTimout"].map(of);
    assert_eq!(
        found,
        ["default", "checkout", "web", "db", "requestTimeout"].map(Some)
    );
    assert_eq!(
        ["", "dc", "shop", "timeout", &"default".repeat(100)].map(of),
        [None; 5]
    );
}
