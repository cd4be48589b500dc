//! The descriptors that outlast a reload, because the next program inherits them.

use anyhow::ensure;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd},
    path::Path,
};

/// Duplicates of the descriptors that the next program gets, by name. It is `None` without
/// `--hot-restart`.
static KEPT: Mutex<Option<BTreeMap<String, OwnedFd>>> = Mutex::new(None);

/// Takes the descriptors that the previous program has left, and keeps further ones from now on.
pub fn take_inherited(numbers: &BTreeMap<String, RawFd>) -> anyhow::Result<()> {
    let mut inherited = BTreeMap::new();
    for (name, raw) in numbers {
        ensure!(
            *raw > 2 && Path::new(&format!("/proc/self/fd/{raw}")).is_symlink(),
            "the descriptor of {name} was not inherited"
        );
        // SAFETY: the previous program left this descriptor open for us and listed it once.
        // Nothing else in this process knows it.
        #[allow(unsafe_code)]
        let owned = unsafe { OwnedFd::from_raw_fd(*raw) };
        fcntl(&owned, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        inherited.insert(name.clone(), owned);
    }
    *KEPT.lock() = Some(inherited);
    Ok(())
}

/// What the next program needs for [`take_inherited`].
pub fn numbers() -> BTreeMap<String, RawFd> {
    let kept = KEPT.lock();
    let all = kept.iter().flatten();
    all.map(|(name, fd)| (name.clone(), fd.as_raw_fd()))
        .collect()
}

/// Sets the flags of all kept descriptors.
pub fn set_flags(flags: FdFlag) -> nix::Result<()> {
    let kept = KEPT.lock();
    let mut all = kept.iter().flatten();
    all.try_for_each(|(_, fd)| fcntl(fd, FcntlArg::F_SETFD(flags)).map(drop))
}

/// Returns the descriptor that the previous program had under this name, or else opens one. The
/// next program gets it too.
pub fn inherit_or_open<T: AsFd + From<OwnedFd>>(
    name: &str,
    open: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let mut kept = KEPT.lock();
    let Some(kept) = kept.as_mut() else {
        return open();
    };
    if let Some(inherited) = kept.get(name) {
        return Ok(inherited.try_clone()?.into());
    }
    let opened = open()?;
    kept.insert(name.to_owned(), opened.as_fd().try_clone_to_owned()?);
    Ok(opened)
}

/// Passes a descriptor on to the next program.
pub fn keep(name: &str, descriptor: OwnedFd) {
    if let Some(kept) = KEPT.lock().as_mut() {
        kept.insert(name.to_owned(), descriptor);
    }
}

/// Takes a descriptor back, so that the next program does not get it.
pub fn release(name: &str) -> Option<OwnedFd> {
    KEPT.lock().as_mut()?.remove(name)
}

/// Takes back all descriptors whose names start with this.
pub fn release_all(prefix: &str) -> Vec<OwnedFd> {
    KEPT.lock()
        .iter_mut()
        .flat_map(|kept| kept.extract_if(.., |name, _| name.starts_with(prefix)))
        .map(|(_, descriptor)| descriptor)
        .collect()
}
