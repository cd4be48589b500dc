//! Standard input.

#![expect(clippy::disallowed_methods, reason = "this module wraps them")]

use super::progress::{self, Pause};
use std::io::{self, BufRead, IsTerminal, Read, StdinLock};

/// Standard input. The progress line is hidden while it is open, because a person may be typing:
/// either here, or into a program before the pipe that asks for a passphrase.
pub struct StandardInput {
    lock: StdinLock<'static>,
    _pause: Pause,
}

pub fn stdin() -> StandardInput {
    StandardInput {
        lock: io::stdin().lock(),
        _pause: progress::pause(),
    }
}

pub fn is_terminal() -> bool {
    io::stdin().is_terminal()
}

impl Read for StandardInput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.lock.read(buffer)
    }
}

impl BufRead for StandardInput {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.lock.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.lock.consume(amount);
    }
}
