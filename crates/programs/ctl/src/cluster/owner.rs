//! Keeps a data directory usable for the service's user when root restores or recovers it.

use anyhow::Context;
use ikada_fs::owner::Owner;
use std::path::Path;

/// Runs `work`, and then gives the files that root created in `directory` to the user who owned
/// that directory before.
///
/// A directory that did not exist stays root's. systemd changes its owner when it starts the node.
pub async fn keep<T>(
    directory: &Path,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let owner = Owner::of(directory);
    let result = work.await;
    let Some(owner) = owner else {
        return result;
    };

    let given = owner.take_files(directory);
    let done = result?;
    given.with_context(|| {
        format!(
            "the node may be unable to open its files: run `chown -R {}:{} {}/`",
            owner.user,
            owner.group,
            directory.display()
        )
    })?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs,
        os::unix::fs::{MetadataExt, lchown},
    };

    const ROOT: u32 = 0;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn new_files_go_to_the_owner_of_the_directory_and_linked_files_stay_roots() {
        let top = tempfile::tempdir().unwrap();
        let data = top.path().join("data");
        let outside = top.path().join("outside");
        fs::create_dir(&data).unwrap();
        fs::write(&outside, "").unwrap();
        lchown(&data, Some(4321), Some(1234)).unwrap();
        let work = async {
            fs::create_dir(data.join("log"))?;
            fs::write(data.join("log/1"), "")?;
            std::os::unix::fs::symlink(top.path(), data.join("soft"))?;
            fs::hard_link(&outside, data.join("hard"))?;
            Err::<(), _>(anyhow::anyhow!("the disk is full"))
        };
        assert_eq!(
            keep(&data, work).await.unwrap_err().to_string(),
            "the disk is full"
        );
        let owner = |path: &Path| {
            fs::metadata(path)
                .map(|found| (found.uid(), found.gid()))
                .unwrap()
        };
        assert_eq!(
            [owner(&data.join("log")), owner(&data.join("log/1"))],
            [(4321, 1234); 2]
        );
        assert_eq!([owner(&outside).0, owner(top.path()).0], [ROOT; 2]);
    }
}
