//! Standard error, in whole lines. That the file behind it is full, or that nobody reads it any more, is no reason to
//! end: lines that cannot be written are counted.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// The lines of a gateway's requests that come within so long are written together. Any other takes them along at once.
const TOGETHER: Duration = Duration::from_millis(10);
/// Bytes that are written together at most: so many stay in one piece in a pipe that others write to.
const IN_ONE_PIECE: usize = 4_096;

/// Where lines go.
pub(super) struct Lines<W> {
    held: Mutex<Held<W>>,
    /// Lines that could not be written and are not counted yet.
    pub(super) lost: AtomicU64,
}

struct Held<W> {
    out: W,
    bytes: Vec<u8>,
    /// When the last of a request was written at once.
    since: Option<Instant>,
    /// A task will write what is held.
    is_due: bool,
}

impl<W: Write + Send + 'static> Lines<W> {
    pub(super) const fn to(out: W) -> Self {
        Self { held: Mutex::new(Held { out, bytes: Vec::new(), since: None, is_due: false }), lost: AtomicU64::new(0) }
    }

    /// Writes what is held.
    pub(super) fn flush(&self) {
        self.write(&mut self.lock());
    }

    fn take(&'static self, line: &[u8], may_wait: bool) {
        let mut held = self.lock();
        if held.bytes.len() + line.len() > IN_ONE_PIECE {
            self.write(&mut held);
        }
        held.bytes.extend_from_slice(line);
        if !may_wait {
            return self.write(&mut held);
        }
        if held.is_due {
            return;
        }
        let now = Instant::now();
        let is_soon = held.since.replace(now).is_some_and(|since| now < since + TOGETHER);
        let Some(runtime) = Handle::try_current().ok().filter(|_| is_soon) else { return self.write(&mut held) };
        held.is_due = true;
        drop(held);
        runtime.spawn(async {
            sleep(TOGETHER).await;
            let mut held = self.lock();
            held.is_due = false;
            self.write(&mut held);
        });
    }

    fn write(&self, Held { out, bytes, .. }: &mut Held<W>) {
        if out.write_all(bytes).is_err() {
            self.lost.fetch_add(memchr::memchr_iter(b'\n', bytes).count() as u64, Ordering::Relaxed);
        }
        bytes.clear();
        bytes.shrink_to(IN_ONE_PIECE);
    }

    fn lock(&self) -> MutexGuard<'_, Held<W>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Takes one whole line a call.
pub(super) struct Line<W: 'static> {
    lines: &'static Lines<W>,
    may_wait: bool,
}

impl<W: Write + Send> MakeWriter<'_> for &'static Lines<W> {
    type Writer = Line<W>;

    fn make_writer(&self) -> Line<W> {
        Line { lines: self, may_wait: false }
    }

    fn make_writer_for(&self, about: &Metadata<'_>) -> Line<W> {
        Line { lines: self, may_wait: about.target() == seam::agent::REQUEST_LOG }
    }
}

impl<W: Write + Send> Write for Line<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.lines.take(line, self.may_wait);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps each write apart.
    #[derive(Default)]
    struct Writes(Vec<String>);

    impl Write for Writes {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.push(String::from_utf8_lossy(bytes).into_owned());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lines_of_requests_that_follow_each_other_go_together_and_none_is_held_for_long_or_overtaken() {
        let lines = &*Box::leak(Box::new(Lines::to(Writes::default())));
        let written = || std::mem::take(&mut lines.lock().out.0);
        ["a\n", "b\n", "c\n"].iter().for_each(|line| lines.take(line.as_bytes(), true));
        assert_eq!(written(), ["a\n"]);
        lines.take(b"warning\n", false);
        lines.take(b"d\n", true);
        assert_eq!(written(), ["b\nc\nwarning\n"]);
        sleep(2 * TOGETHER).await;
        assert_eq!(written(), ["d\n"]);

        let long = "x".repeat(1_499) + "\n";
        (0..5).for_each(|_| lines.take(long.as_bytes(), true));
        lines.flush();
        assert_eq!(written().iter().map(String::len).collect::<Vec<_>>(), [1_500, 3_000, 3_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn every_line_of_a_write_that_fails_is_counted() {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let lines = &*Box::leak(Box::new(Lines::to(full)));
        (0..3).for_each(|_| lines.take(b"a\n", true));
        lines.flush();
        assert_eq!(lines.lost.load(Ordering::Relaxed), 3);
    }
}
