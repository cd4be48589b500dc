//! Keeps each user's newest records when rotation deletes their files, so that no user can rotate
//! away the records of others.
//!
//! They move to `audit.log.retained`, which is as large as one rotated file. A user loses records
//! there only while holding as much as any other.

use ikada_fs::rotation::{Rotator, retention_time};
use ikada_model::Timestamp;
use serde::Deserialize;
use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::PathBuf,
};

#[derive(Deserialize)]
struct Line {
    date: Timestamp,
    #[serde(default)]
    user: User,
}

#[derive(Default, Deserialize)]
struct User {
    name: String,
}

/// Passes the user and the text of each record since `oldest` to `visit`.
fn read(
    files: &[PathBuf],
    oldest: Option<std::time::SystemTime>,
    mut visit: impl FnMut(String, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    for path in files {
        for text in BufReader::new(File::open(path)?).split(b'\n') {
            let text = text?;
            if let Ok(Line { date, user }) = serde_json::from_slice(&text)
                && oldest.is_none_or(|oldest| date.system_time() >= oldest)
            {
                visit(user.name, &text)?;
            }
        }
    }
    Ok(())
}

/// The most bytes that each user may keep, so that all together keep at most `capacity`.
fn share(mut sizes: Vec<u64>, mut capacity: u64) -> u64 {
    sizes.sort_unstable();
    for (smaller, size) in sizes.iter().enumerate() {
        let share = capacity / (sizes.len() - smaller) as u64;
        if *size > share {
            return share;
        }
        capacity -= size;
    }
    u64::MAX
}

/// Moves records from the files that are about to be deleted, and drops the retained ones that are
/// too old.
pub(super) fn update(rotator: &Rotator) -> io::Result<()> {
    let retained = rotator.path.with_added_extension("retained");
    // What a crash has left must not outlive its records. The second name is that of 0.6.0's data.
    ikada_fs::atomic::remove_unfinished(&retained);
    let _ = fs::remove_file(rotator.path.with_added_extension("retaining"));

    let files: Vec<PathBuf> = Some(retained.clone())
        .filter(|path| path.exists())
        .into_iter()
        .chain(rotator.expired())
        .collect();
    let oldest = rotator
        .rotation
        .max_age
        .and_then(|age| retention_time().checked_sub(age));
    let mut remaining = HashMap::<String, u64>::new();
    read(&files, oldest, |user, text| {
        *remaining.entry(user).or_default() += text.len() as u64 + 1;
        Ok(())
    })?;
    if remaining.is_empty() {
        return if retained.exists() {
            fs::remove_file(&retained)
        } else {
            Ok(())
        };
    }
    let share = share(
        remaining.values().copied().collect(),
        rotator.rotation.max_bytes,
    );

    ikada_fs::atomic::write_with(&retained, |file| {
        let mut out = BufWriter::new(file);
        read(&files, oldest, |user, text| {
            let remaining = remaining.entry(user).or_default();
            let fits = *remaining <= share;
            *remaining = remaining.saturating_sub(text.len() as u64 + 1);
            if fits {
                out.write_all(text).and_then(|()| out.write_all(b"\n"))
            } else {
                Ok(())
            }
        })?;
        out.flush()
    })
}

#[cfg(test)]
mod tests {
    use crate::audit::{Activity, Actor, FileBackend, Outcome, Record, Rotation, file::AuditFile};
    use ikada_model::{Timestamp, now};
    use std::{fs, time::Duration};

    #[test]
    fn a_flood_rotates_away_only_the_records_of_its_writers() {
        let directory = tempfile::tempdir().unwrap();
        for left_by_a_crash in [".audit.log.retained.x1Y2z3", "audit.log.retaining"] {
            fs::write(directory.path().join(left_by_a_crash), "expired").unwrap();
        }
        let rotation = Some(Rotation {
            max_bytes: 8000,
            max_files: Some(2),
            max_age: Some(Duration::from_secs(3600)),
        });
        let mut file = AuditFile::open(FileBackend {
            path: directory.path().join("audit.log"),
            rotation,
        })
        .unwrap();
        let mut write = |name: &str, reason: &str, date: Timestamp| {
            let record = Record {
                user: Some(Actor { name, groups: &[] }),
                reason,
                ..Record::new(Activity::Login, Outcome::Allowed)
            };
            file.append(&record.line(date, "n"), None);
        };
        write("bob", "expired", Timestamp::from_millis(1));
        for n in 0..1000 {
            write(["mallory", "eve"][n % 2], &format!("flood {n}."), now());
            if n % 100 == 0 {
                write("ann", &format!("evidence {n}."), now());
            }
        }
        let files: Vec<String> = fs::read_dir(directory.path())
            .unwrap()
            .map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap())
            .collect();
        assert!(files.len() == 4 && files.iter().all(|text| text.len() <= 8000));
        let count = |text: &str| files.concat().matches(text).count();
        assert_eq!(
            [
                count("evidence"),
                count("evidence 0."),
                count("flood 0."),
                count("flood 999."),
                count("expired")
            ],
            [10, 1, 0, 1, 0]
        );
    }
}
