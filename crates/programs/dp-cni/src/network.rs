//! Adds the plugin to a node's network configuration, and takes it out again.
//!
//! A runtime uses the first file of the directory. The plugin is spliced into its text, so that the
//! removal restores every byte. A file with a single plugin cannot be chained, so it stays as it is
//! and gets a list beside it that sorts before it.

use crate::{PLUGIN, remove, replace};
use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The end of the name of such a list. A hyphen sorts before the dot of the original.
const OWN_LIST: &str = "-ikada-cni.conflist";

#[derive(Deserialize)]
struct List<'a> {
    #[serde(borrow)]
    plugins: Vec<&'a RawValue>,
}

/// Returns the text of a list without this plugin, and with `entry` as its last one.
fn spliced(text: &str, entry: Option<&Value>) -> anyhow::Result<String> {
    let list: List<'_> = serde_json::from_str(text)?;
    let mut result = String::new();
    let mut previous_end = None;
    for plugin in list.plugins {
        let json = plugin.get();
        let end = json.as_ptr().addr() - text.as_ptr().addr() + json.len();
        let start = previous_end.replace(end).unwrap_or(0);
        if start == 0 || serde_json::from_str::<Value>(json)?["type"] != PLUGIN {
            result += &text[start..end];
        }
    }
    let end = previous_end.context("it lists no plugins")?;
    Ok(format!(
        "{result}{}{}",
        entry.map(|entry| format!(", {entry}")).unwrap_or_default(),
        &text[end..]
    ))
}

fn is_list(file: &Path) -> bool {
    file.extension()
        .is_some_and(|extension| extension == "conflist")
}

fn is_own(file: &Path) -> bool {
    file.to_string_lossy().ends_with(OWN_LIST)
}

fn files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|file| {
        !file.is_dir()
            && matches!(
                file.extension().and_then(|extension| extension.to_str()),
                Some("conf" | "conflist" | "json")
            )
    });
    files.sort();
    Ok(files)
}

/// The file that the runtime must find, and what it must contain.
struct Chained {
    file: PathBuf,
    text: String,
    /// The file of the network's own plugin, and the content that `text` is made from.
    source: PathBuf,
    original: String,
}

impl Chained {
    fn of(source: &Path, entry: &Value) -> anyhow::Result<Chained> {
        let original = fs::read_to_string(source)?;
        let (file, text) = if is_list(source) {
            // Another installer may reformat the file or put its plugin last. Moving ours would
            // make both rewrite the file without end.
            let is_present = serde_json::from_str::<Value>(&original)?["plugins"]
                .as_array()
                .is_some_and(|plugins| plugins.contains(entry));
            (
                source.to_owned(),
                if is_present {
                    original.clone()
                } else {
                    spliced(&original, Some(entry))?
                },
            )
        } else {
            let single: Value = serde_json::from_str(&original)?;
            ensure!(single["type"].is_string(), "it names no plugin");
            // A single plugin may omit its version, but a runtime rejects a list in which it is
            // null.
            let list = json!({
                "cniVersion": single["cniVersion"].as_str().unwrap_or_default(),
                "name": single["name"],
                "plugins": [single, entry],
            });
            (
                source.with_file_name(format!(
                    "{}{OWN_LIST}",
                    source.file_stem().unwrap_or_default().to_string_lossy()
                )),
                list.to_string(),
            )
        };
        Ok(Chained {
            file,
            text,
            source: source.to_owned(),
            original,
        })
    }

    fn find(directory: &Path, entry: &Value) -> anyhow::Result<Option<Chained>> {
        let first = files(directory)?.into_iter().find(|file| !is_own(file));
        first
            .map(|file| {
                Chained::of(&file, entry)
                    .with_context(|| format!("cannot add the plugin to {}", file.display()))
            })
            .transpose()
    }

    fn is_written(&self) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|text| text == self.text)
    }
}

/// Writes a file that is made from `original`, unless the network's own plugin has rewritten that
/// meanwhile.
fn write(file: &Path, text: &str, source: &Path, original: &str) -> anyhow::Result<()> {
    let mode = fs::metadata(source)?.permissions().mode();
    ensure!(
        fs::read_to_string(source)? == original,
        "{} is being changed",
        source.display()
    );
    // A symbolic link stays one.
    replace(
        &file.canonicalize().unwrap_or_else(|_| file.to_owned()),
        text.as_bytes(),
        mode,
    )
}

/// Whether the runtime finds the plugin.
pub fn is_chained(directory: &Path, entry: &Value) -> anyhow::Result<bool> {
    Ok(Chained::find(directory, entry)?.is_some_and(|chained| chained.is_written()))
}

/// Fails unless the network's own plugin is among the `programs`. The runtime would not find ours
/// there either, and would start no Pod.
pub fn check_programs(directory: &Path, entry: &Value, programs: &Path) -> anyhow::Result<()> {
    let Some(chained) = Chained::find(directory, entry)? else {
        return Ok(());
    };
    let list: Value = serde_json::from_str(&chained.text)?;
    let first = list["plugins"][0]["type"]
        .as_str()
        .with_context(|| format!("{} names no plugin", chained.source.display()))?;
    // A symbolic link may lead to a directory that this container lacks.
    let is_there = programs.join(first).symlink_metadata().is_ok();
    ensure!(
        is_there,
        "{} lacks the network's plugin {first}: set cni.binDir to the directory that has it",
        programs.display()
    );
    Ok(())
}

/// Adds the plugin to the configuration in use, and takes it out of the others. Returns the file if
/// it had to be written.
pub fn chain(directory: &Path, entry: &Value) -> anyhow::Result<Option<PathBuf>> {
    let Some(chained) = Chained::find(directory, entry)? else {
        unchain(directory, None)?;
        anyhow::bail!("{} has no network configuration yet", directory.display());
    };
    let is_new = !chained.is_written();
    if is_new {
        write(
            &chained.file,
            &chained.text,
            &chained.source,
            &chained.original,
        )?;
    }
    unchain(directory, Some(&chained.file))?;
    Ok(is_new.then_some(chained.file))
}

/// Takes the plugin out of all files but one.
pub fn unchain(directory: &Path, except: Option<&Path>) -> anyhow::Result<()> {
    let kept = except.and_then(|file| file.canonicalize().ok());
    for file in files(directory)?
        .iter()
        .filter(|file| is_list(file) && file.canonicalize().ok() != kept)
    {
        if is_own(file) {
            remove(file)?;
        } else if let Ok(original) = fs::read_to_string(file)
            && let Ok(text) = spliced(&original, None)
            && text != original
        {
            write(file, &text, file, &original)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "{\n  \"plugins\": [\n    {\"type\": \"bridge\", \"mtu\": 1.5e3} ,\n    \
                        {\"type\": \"é]\"}\n  ],\n  \"name\": \"pods\"\n}\n";

    fn types(file: &Path) -> Vec<String> {
        let list: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        list["plugins"]
            .as_array()
            .unwrap()
            .iter()
            .map(|plugin| plugin["type"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn the_plugin_is_added_once_and_its_removal_restores_every_byte() {
        let old = json!({"type": PLUGIN, "old": true});
        let new = json!({"type": PLUGIN});
        let chained = spliced(&spliced(LIST, Some(&old)).unwrap(), Some(&new)).unwrap();
        assert_eq!(chained, spliced(LIST, Some(&new)).unwrap());
        assert_eq!(spliced(&chained, None).unwrap(), LIST);
        for wrong in ["", "{\"plugins\": []}", "{\"plugins\": [{}", "{}"] {
            assert!(spliced(wrong, Some(&new)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_wrong_directory_of_programs_is_noticed_and_a_later_plugin_stays_last() {
        let temporary = tempfile::tempdir().unwrap();
        let entry = json!({"type": PLUGIN});
        let directory = temporary.path();
        fs::write(
            directory.join("pods.conflist"),
            json!({"plugins": [{"type": "bridge"}, entry, {"type": "later"}]}).to_string(),
        )
        .unwrap();
        assert!(
            check_programs(directory, &entry, directory)
                .unwrap_err()
                .to_string()
                .contains("cni.binDir")
        );
        std::os::unix::fs::symlink("absent", directory.join("bridge")).unwrap();
        check_programs(directory, &entry, directory).unwrap();
        assert_eq!(chain(directory, &entry).unwrap(), None);
    }

    #[test]
    fn the_plugin_follows_the_file_that_the_runtime_uses() {
        let temporary = tempfile::tempdir().unwrap();
        let entry = json!({"type": PLUGIN});
        let directory = temporary.path();
        let list = directory.join("20-list.conflist");
        let single = directory.join("10-single.conf");
        assert!(
            chain(directory, &entry)
                .unwrap_err()
                .to_string()
                .contains("no network configuration")
        );
        fs::write(&list, LIST).unwrap();
        assert!(!is_chained(directory, &entry).unwrap());
        assert_eq!(
            [
                chain(directory, &entry).unwrap(),
                chain(directory, &entry).unwrap()
            ],
            [Some(list.clone()), None]
        );
        assert_eq!(types(&list), ["bridge", "é]", PLUGIN]);

        fs::write(&single, "{\"name\": ").unwrap();
        assert!(chain(directory, &entry).is_err() && is_chained(directory, &entry).is_err());
        fs::write(&single, "{\"name\": \"pods\", \"type\": \"ptp\"}").unwrap();
        chain(directory, &entry).unwrap();
        assert_eq!(types(&files(directory).unwrap()[0]), ["ptp", PLUGIN]);
        assert!(
            !fs::read_to_string(&files(directory).unwrap()[0])
                .unwrap()
                .contains("null")
        );
        assert_eq!(fs::read_to_string(&list).unwrap(), LIST);

        unchain(directory, None).unwrap();
        assert_eq!(files(directory).unwrap(), [single, list]);
    }
}
