//! The progress line, which every command shows on a terminal once it has been silent for a while.
//!
//! `main` starts a thread that draws it, so it also moves while a command computes or blocks. A
//! command only adds names and counts, as [`Step`]s. The line is erased before each output and at
//! the end. It is never drawn over an unfinished line, such as a prompt, nor during a [`Pause`],
//! nor while another program has taken over the terminal.

#![expect(clippy::disallowed_methods, reason = "this module draws the line")]

use super::output::size;
use console::{Term, is_dumb, truncate_str};
use ikada_model::escape::escape;
use std::{
    io::{self, IsTerminal, Read, Write},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

/// How long the terminal stays silent before the line appears.
const DELAY: Duration = Duration::from_secs(1);
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

static LINE: Mutex<ProgressLine> = Mutex::new(ProgressLine {
    steps: Vec::new(),
    next_step: 0,
    pauses: 0,
    silent_since: None,
    is_mid_line: false,
    is_drawn: false,
});

struct ProgressLine {
    /// In the order in which they have begun.
    steps: Vec<StepState>,
    next_step: u64,
    pauses: usize,
    /// The last output or pause, if there was one.
    silent_since: Option<Instant>,
    /// Whether the last output has left the cursor in the middle of a line.
    is_mid_line: bool,
    is_drawn: bool,
}

fn line() -> MutexGuard<'static, ProgressLine> {
    LINE.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ProgressLine {
    fn redraw(&mut self, started: Instant) {
        let is_due = self.silent_since.unwrap_or(started).elapsed() >= DELAY;
        if !is_due || self.pauses > 0 || self.is_mid_line || !is_terminal_free() {
            return;
        }

        let terminal = Term::buffered_stderr();
        let (_, columns) = terminal.size();
        let text = format!("[{} s] {} ", started.elapsed().as_secs(), self.text());
        // A line that wraps could not be erased.
        let text = truncate_str(&text, usize::from(columns).saturating_sub(1), "");
        let _ = terminal.clear_line();
        let _ = terminal.write_str(&text);
        let _ = terminal.flush();
        self.is_drawn = true;
    }

    /// The outermost step and the innermost one.
    fn text(&self) -> String {
        match self.steps.as_slice() {
            [] => "Working".to_owned(),
            [only] => only.text(),
            [first, .., last] => format!("{}. {}", first.text(), last.text()),
        }
    }

    fn erase(&mut self) {
        if std::mem::take(&mut self.is_drawn) && is_terminal_free() {
            let _ = Term::stderr().clear_line();
        }
        self.silent_since = Some(Instant::now());
    }
}

/// A job in the background would draw over the shell's prompt. A program that asks for a password
/// turns off the echo, and an editor or a pager turns off the editing of lines.
#[cfg(unix)]
fn is_terminal_free() -> bool {
    use nix::{
        sys::termios::{LocalFlags, tcgetattr},
        unistd::{getpgrp, tcgetpgrp},
    };

    // It fails for a terminal that does not control this process, and so has no jobs.
    let is_in_foreground = tcgetpgrp(io::stderr()).map_or(true, |group| group == getpgrp());
    let usual = LocalFlags::ECHO | LocalFlags::ICANON;
    is_in_foreground && tcgetattr(io::stderr()).is_ok_and(|it| it.local_flags.contains(usual))
}

#[cfg(not(unix))]
fn is_terminal_free() -> bool {
    true
}

/// The next program of a pipeline may use the terminal, as `less` does.
#[cfg(unix)]
fn is_stdout_piped() -> bool {
    use nix::sys::stat::{SFlag, fstat};
    fstat(io::stdout()).is_ok_and(|stat| {
        let file_type = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        file_type == SFlag::S_IFIFO || file_type == SFlag::S_IFSOCK
    })
}

#[cfg(not(unix))]
fn is_stdout_piped() -> bool {
    !io::stdout().is_terminal()
}

/// Runs a command under the progress line, if there is a terminal for it.
pub fn show_during<T>(command: impl FnOnce() -> T) -> T {
    if io::stderr().is_terminal() && !is_dumb() && !is_stdout_piped() {
        let started = Instant::now();
        // Without the thread, the command still does its work.
        let _ = thread::Builder::new().spawn(move || {
            loop {
                thread::sleep(REDRAW_INTERVAL);
                line().redraw(started);
            }
        });
    }

    let result = command();
    std::mem::forget(pause());
    result
}

/// Writes and flushes. If the stream is a terminal, it erases the line first.
pub(super) fn write_to(mut stream: impl Write + IsTerminal, bytes: &[u8]) -> io::Result<()> {
    let mut line = line();
    if let Some(last) = bytes.last()
        && stream.is_terminal()
    {
        line.erase();
        line.is_mid_line = *last != b'\n';
    }
    stream.write_all(bytes)?;
    stream.flush()
}

/// Hides the line until it is dropped.
#[must_use]
pub struct Pause(());

/// Leaves the terminal to a person or to another program, who end the line that they write.
pub fn pause() -> Pause {
    let mut line = line();
    line.pauses += 1;
    line.erase();
    Pause(())
}

impl Drop for Pause {
    fn drop(&mut self) {
        let mut line = line();
        line.pauses -= 1;
        line.is_mid_line = false;
        line.silent_since = Some(Instant::now());
    }
}

#[derive(Clone, Copy)]
enum Unit {
    Items,
    Bytes,
}

struct StepState {
    id: u64,
    name: String,
    unit: Unit,
    done: u64,
    total: Option<u64>,
}

impl StepState {
    fn text(&self) -> String {
        let name = escape(&self.name);
        let amount = |count: u64| match self.unit {
            Unit::Items => count.to_string(),
            Unit::Bytes => size(count),
        };
        match (self.done, self.total) {
            (0, None) => name.to_string(),
            (done, None) => format!("{name}: {}", amount(done)),
            (done, Some(total)) => format!("{name}: {} of {}", amount(done), amount(total)),
        }
    }
}

/// A part of a command's work, which the line names until it is dropped.
#[must_use]
pub struct Step {
    id: u64,
}

impl Step {
    pub fn new(name: impl Into<String>) -> Step {
        Step::begin(name.into(), Unit::Items, None)
    }

    pub fn counted(name: impl Into<String>, total: usize) -> Step {
        Step::begin(name.into(), Unit::Items, Some(total as u64))
    }

    pub fn bytes(name: impl Into<String>, total: Option<u64>) -> Step {
        Step::begin(name.into(), Unit::Bytes, total)
    }

    /// Reads the list at a path of the API.
    pub fn listing(path: &str) -> Step {
        let segments = path.split('?').take(1).flat_map(|path| path.rsplit('/'));
        let mut kinds = segments.filter(|segment| !segment.starts_with('_'));
        Step::new(format!("Listing {}", kinds.next().unwrap_or_default()))
    }

    fn begin(name: String, unit: Unit, total: Option<u64>) -> Step {
        let mut line = line();
        let id = line.next_step;
        line.next_step += 1;
        line.steps.push(StepState {
            id,
            name,
            unit,
            done: 0,
            total,
        });
        Step { id }
    }

    pub fn advance(&self, amount: usize) {
        self.update(|state| state.done += amount as u64);
    }

    pub fn set(&self, done: usize, total: usize) {
        self.update(|state| {
            state.done = done as u64;
            state.total = Some(total as u64);
        });
    }

    /// Advances by the bytes that are read, and ends with the reader.
    pub fn reading(self, source: impl Read) -> impl Read {
        CountedReader { source, step: self }
    }

    fn update(&self, change: impl FnOnce(&mut StepState)) {
        if let Some(state) = line().steps.iter_mut().rfind(|state| state.id == self.id) {
            change(state);
        }
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        line().steps.retain(|state| state.id != self.id);
    }
}

struct CountedReader<R> {
    source: R,
    step: Step,
}

impl<R: Read> Read for CountedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let amount = self.source.read(buffer)?;
        self.step.advance(amount);
        Ok(amount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(name: &str, unit: Unit, done: u64, total: Option<u64>) -> String {
        let state = StepState {
            id: 0,
            name: name.to_owned(),
            unit,
            done,
            total,
        };
        state.text()
    }

    #[test]
    fn a_step_shows_the_counts_that_it_knows() {
        assert_eq!(text("Planning", Unit::Items, 0, None), "Planning");
        assert_eq!(text("Asking", Unit::Items, 3, Some(9)), "Asking: 3 of 9");
        assert_eq!(
            text("Reading", Unit::Bytes, 1 << 20, Some(4 << 20)),
            "Reading: 1.0 MiB of 4.0 MiB"
        );
    }

    #[test]
    fn a_name_cannot_move_the_cursor() {
        let shown = text("a\u{1b}[2J\nb", Unit::Items, 0, None);
        assert!(!shown.contains(char::is_control), "{shown:?}");
    }
}
