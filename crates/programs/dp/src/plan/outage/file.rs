//! The file with the last good configuration: a line that names the format, a SHA-256 of the rest,
//! and a protobuf message.

use crate::plan::{Plan, PlanSettings};
use bytes::Bytes;
use ikada_pki::sha256;
use ikada_relay::SavedConfiguration;
use nix::{libc, unistd::geteuid};
use prost::Message;
use std::{
    collections::BTreeMap,
    fmt, fs,
    io::{self, Read, Write},
    net::IpAddr,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::PathBuf,
    time::Duration,
};

const NAME: &str = "configuration";
/// What a crash of 0.6.0 may have left.
const FORMER_UNFINISHED: &str = "configuration.new";
const FORMAT: &[u8] = b"ikada-dp configuration 1\n";
const MAX_BYTES: u64 = 256 << 20;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is not a regular file that only this user can write")]
    Foreign,
    #[error("it is larger than {} MiB", MAX_BYTES >> 20)]
    TooLarge,
    #[error("it has a format that this release does not know")]
    Format,
    #[error("it is damaged")]
    Damaged,
}

/// Another release may read it, so fields may only be added.
#[derive(Message)]
#[prost(skip_debug)]
pub struct Content {
    /// The [`Plan`], as JSON.
    #[prost(bytes = "vec", tag = "1")]
    pub plan: Vec<u8>,
    #[prost(string, optional, tag = "2")]
    pub own_address: Option<String>,
    #[prost(message, optional, tag = "3")]
    pub configuration: Option<SavedConfiguration>,
}

/// What the file has.
pub struct LastGood {
    pub(super) plan: Plan,
    /// The address that the machine had.
    pub own_address: Option<IpAddr>,
    pub(super) configuration: Box<SavedConfiguration>,
    pub(super) age: Duration,
}

pub struct StateFile {
    dir: PathBuf,
    /// The checksum of what this value has written.
    written: Option<[u8; 32]>,
}

impl fmt::Display for StateFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dir.join(NAME).display().fmt(f)
    }
}

impl StateFile {
    pub fn of(settings: &PlanSettings) -> Option<StateFile> {
        Some(StateFile {
            dir: settings.state_dir()?.to_owned(),
            written: None,
        })
    }

    fn read_content(&self) -> Result<(Content, Duration), FileError> {
        // Opening a named pipe would otherwise wait for a writer.
        let file = fs::OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW)
            .open(self.dir.join(NAME))?;
        let metadata = file.metadata()?;
        let is_own = metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o022 == 0;
        if !metadata.is_file() || !is_own {
            return Err(FileError::Foreign);
        }
        if metadata.len() > MAX_BYTES {
            return Err(FileError::TooLarge);
        }
        let mut bytes = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut bytes)?;
        let bytes = Bytes::from(bytes);
        let rest = bytes.strip_prefix(FORMAT).ok_or(FileError::Format)?;
        let (checksum, body) = rest.split_first_chunk::<32>().ok_or(FileError::Damaged)?;
        if *checksum != sha256(body) {
            return Err(FileError::Damaged);
        }
        let content = Content::decode(bytes.slice_ref(body)).map_err(|_| FileError::Format)?;
        Ok((content, metadata.modified()?.elapsed().unwrap_or_default()))
    }

    pub fn read(&self) -> Result<Option<LastGood>, FileError> {
        let (content, age) = match self.read_content() {
            Err(FileError::Io(e)) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        Ok(Some(LastGood {
            plan: serde_json::from_slice(&content.plan).map_err(|_| FileError::Format)?,
            own_address: content.own_address.and_then(|text| text.parse().ok()),
            configuration: Box::new(content.configuration.ok_or(FileError::Format)?),
            age,
        }))
    }

    /// Replaces the file by an encoded [`Content`]. A power cut leaves the old one or the new one.
    pub fn write(&mut self, body: &[u8]) -> Result<(), FileError> {
        let checksum = sha256(body);
        if self.written == Some(checksum) {
            return Ok(());
        }
        let parts = [FORMAT, &checksum, body];
        if parts.iter().map(|part| part.len() as u64).sum::<u64>() > MAX_BYTES {
            return Err(FileError::TooLarge);
        }
        self.written = None;
        self.remove_unfinished();
        ikada_fs::atomic::write_with(&self.dir.join(NAME), |file| {
            parts.iter().try_for_each(|part| file.write_all(part))
        })?;
        self.written = Some(checksum);
        Ok(())
    }

    /// Makes the file also deny whom these inbounds deny. Returns its size if it was replaced.
    pub fn restrict(
        &mut self,
        inbounds: &BTreeMap<String, Bytes>,
    ) -> Result<Option<u64>, FileError> {
        let mut content = match self.read_content() {
            Ok((content, _)) => content,
            // No start uses such a file.
            Err(FileError::Foreign | FileError::TooLarge | FileError::Damaged) => return Ok(None),
            Err(FileError::Io(e)) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        let configuration = content.configuration.as_mut();
        if !configuration.is_some_and(|it| it.restrict(inbounds)) {
            return Ok(None);
        }

        let body = content.encode_to_vec();
        self.write(&body)?;
        Ok(Some(body.len() as u64))
    }

    /// What a crash has left may be large, and holds private keys.
    fn remove_unfinished(&self) {
        ikada_fs::atomic::remove_unfinished(&self.dir.join(NAME));
        let _ = fs::remove_file(self.dir.join(FORMER_UNFINISHED));
    }

    /// Removes the file if there is one, and logs the `reason`. Returns false if it may stay.
    pub fn remove(&mut self, reason: &str) -> bool {
        self.written = None;
        self.remove_unfinished();
        let path = self.dir.join(NAME);
        if let Err(e) = fs::symlink_metadata(&path) {
            // Only a failing disk may show the next start a file that this process cannot see.
            return e.raw_os_error() != Some(libc::EIO);
        }

        let removed = fs::remove_file(path).and_then(|()| ikada_fs::portable::sync_dir(&self.dir));
        match &removed {
            Ok(()) => tracing::warn!(
                file = %self,
                "removed the saved configuration: {reason}"
            ),
            Err(e) => {
                tracing::error!(
                    file = %self,
                    reason,
                    "cannot remove the saved configuration: {e}"
                );
            }
        }
        removed.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_a_whole_and_private_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        let mut file = StateFile {
            dir: dir.path().to_owned(),
            written: None,
        };
        assert!(file.read().unwrap().is_none());
        let content = Content {
            plan: b"plan".to_vec(),
            ..Content::default()
        };
        // The copy of the temporary file stands for what a crash leaves.
        ikada_fs::atomic::write_with(&path, |_| {
            let unfinished = fs::read_dir(dir.path())?.next().unwrap()?.path();
            fs::copy(&unfinished, unfinished.with_extension("crash0")).map(drop)
        })
        .unwrap();
        fs::write(dir.path().join(FORMER_UNFINISHED), "left by 0.6.0").unwrap();
        file.write(&content.encode_to_vec()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(file.read_content().unwrap().0.plan, content.plan);

        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            for damaged in [&whole[..at], &flipped] {
                fs::write(&path, damaged).unwrap();
                assert!(file.read_content().is_err(), "{at}");
            }
        }
        fs::File::create(&path)
            .unwrap()
            .set_len(MAX_BYTES + 1)
            .unwrap();
        assert!(matches!(file.read(), Err(FileError::TooLarge)));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        assert!(matches!(file.read(), Err(FileError::Foreign)));
        file.remove("the test needs its name");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRUSR).unwrap();
        assert!(matches!(file.read(), Err(FileError::Foreign)));
    }
}
