//! Reads the space of the data disk for reports, which must also come when that disk hangs.

use parking_lot::Mutex;
use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel},
    time::Duration,
};

const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The free and the total bytes, if they are known.
pub(super) type DiskSpace = Option<(u64, u64)>;

/// A hung disk holds one thread, however often it is asked.
#[derive(Default)]
pub(super) struct DiskSpaceReader {
    overdue: Mutex<Option<Receiver<DiskSpace>>>,
}

impl DiskSpaceReader {
    /// Runs `read` on a thread of its own, and blocks for at most [`READ_TIMEOUT`].
    pub(super) fn read(&self, read: impl FnOnce() -> DiskSpace + Send + 'static) -> DiskSpace {
        let mut overdue = self.overdue.lock();
        if overdue.as_ref().map(Receiver::try_recv) == Some(Err(TryRecvError::Empty)) {
            return None;
        }

        let (sender, receiver) = channel();
        let thread = std::thread::Builder::new().name("disk-space".to_owned());
        thread.spawn(move || sender.send(read()).ok()).ok()?;
        let result = receiver.recv_timeout(READ_TIMEOUT);
        *overdue = (result == Err(RecvTimeoutError::Timeout)).then_some(receiver);
        result.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_disk_is_not_read_again_until_it_answers() {
        let reader = DiskSpaceReader::default();
        let (release, hung) = channel();

        assert_eq!(reader.read(move || hung.recv().ok()), None);
        assert_eq!(reader.read(|| Some((1, 2))), None);

        release.send((0, 0)).unwrap();
        let space = (0..6000).find_map(|_| {
            std::thread::sleep(Duration::from_millis(10));
            reader.read(|| Some((1, 2)))
        });
        assert_eq!(space, Some((1, 2)));
    }
}
