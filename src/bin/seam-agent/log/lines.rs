//! A batching writer of whole lines to standard error. A full disk, a closed pipe or a stalled reader does not stop the
//! process. Lines wait in memory for a stalled reader, and lines that cannot be written are dropped and counted.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// Request log lines within this window are batched. Any other line flushes the batch immediately.
const BATCH_WINDOW: Duration = Duration::from_millis(10);
/// Maximum bytes in a batch: `PIPE_BUF`, so that writes to a shared pipe are atomic.
const MAX_BATCH_BYTES: usize = 4_096;
/// Maximum bytes that wait for a stalled reader.
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// The time for which the process waits for a stalled reader before it exits.
const LAST_WAIT: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };

/// An output that can tell whether a write would block.
pub(super) trait Sink: Write + Send + 'static {
    /// Whether the next batch can be written without blocking, after waiting for up to `wait`.
    fn is_ready(&self, wait: Timespec) -> bool;
}

impl<W: Write + AsFd + Send + 'static> Sink for W {
    fn is_ready(&self, wait: Timespec) -> bool {
        // A closed pipe counts as ready, because a write to it fails at once.
        poll(&mut [PollFd::new(self, PollFlags::OUT)], Some(&wait)) != Ok(0)
    }
}

/// The log sink and its buffer.
pub(super) struct Lines<W> {
    buffer: Mutex<Buffer<W>>,
    /// Dropped lines that have not been added to the metric yet.
    pub(super) lost: AtomicU64,
}

struct Buffer<W> {
    out: W,
    bytes: Vec<u8>,
    /// The batches that `out` has not taken yet.
    backlog: VecDeque<Vec<u8>>,
    backlog_bytes: usize,
    /// When the last request log line arrived. Not updated while a flush is scheduled.
    since: Option<Instant>,
    /// Whether a task is scheduled to flush the buffer.
    is_flush_scheduled: bool,
}

impl<W: Sink> Lines<W> {
    pub(super) const fn to(out: W) -> Self {
        Self {
            buffer: Mutex::new(Buffer {
                out,
                bytes: Vec::new(),
                backlog: VecDeque::new(),
                backlog_bytes: 0,
                since: None,
                is_flush_scheduled: false,
            }),
            lost: AtomicU64::new(0),
        }
    }

    /// Writes as many of the buffered lines as the output takes without blocking.
    pub(super) fn flush(&self) {
        self.write(&mut self.lock());
    }

    /// Writes all buffered lines, unless the reader has stalled.
    pub(super) fn finish(&self) {
        let mut buffer = self.lock();
        self.write(&mut buffer);
        self.write_backlog(&mut buffer, LAST_WAIT);
    }

    fn take(&'static self, line: &[u8], may_wait: bool) {
        let mut buffer = self.lock();
        if buffer.bytes.len() + line.len() > MAX_BATCH_BYTES {
            self.write(&mut buffer);
        }
        buffer.bytes.extend_from_slice(line);
        if !may_wait {
            return self.write(&mut buffer);
        }
        if buffer.is_flush_scheduled {
            return;
        }
        let now = Instant::now();
        let is_soon = buffer.since.replace(now).is_some_and(|since| now < since + BATCH_WINDOW);
        if !is_soon {
            return self.write(&mut buffer);
        }
        let Ok(runtime) = Handle::try_current() else { return self.write(&mut buffer) };
        buffer.is_flush_scheduled = true;
        drop(buffer);
        runtime.spawn(async {
            sleep(BATCH_WINDOW).await;
            let mut buffer = self.lock();
            buffer.is_flush_scheduled = false;
            self.write(&mut buffer);
        });
    }

    fn write(&self, buffer: &mut Buffer<W>) {
        if buffer.backlog_bytes < MAX_BACKLOG_BYTES {
            buffer.backlog.extend(buffer.bytes.chunks(MAX_BATCH_BYTES).map(<[u8]>::to_vec));
            buffer.backlog_bytes += buffer.bytes.len();
        } else {
            self.count_lost(&buffer.bytes);
        }
        buffer.bytes.clear();
        buffer.bytes.shrink_to(MAX_BATCH_BYTES);
        self.write_backlog(buffer, Timespec::default());
    }

    fn write_backlog(&self, buffer: &mut Buffer<W>, wait: Timespec) {
        while !buffer.backlog.is_empty() && buffer.out.is_ready(wait) {
            let batch = buffer.backlog.pop_front().unwrap_or_default();
            buffer.backlog_bytes -= batch.len();
            if buffer.out.write_all(&batch).is_err() {
                self.count_lost(&batch);
            }
        }
    }

    fn count_lost(&self, lines: &[u8]) {
        self.lost.fetch_add(memchr::memchr_iter(b'\n', lines).count() as u64, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Buffer<W>> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A writer that expects one whole line per call.
pub(super) struct Line<W: 'static> {
    lines: &'static Lines<W>,
    may_wait: bool,
}

impl<W: Sink> MakeWriter<'_> for &'static Lines<W> {
    type Writer = Line<W>;

    fn make_writer(&self) -> Line<W> {
        Line { lines: self, may_wait: false }
    }

    fn make_writer_for(&self, about: &Metadata<'_>) -> Line<W> {
        Line { lines: self, may_wait: about.target() == seam_daemon::REQUEST_LOG }
    }
}

impl<W: Sink> Write for Line<W> {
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

    /// Records each write separately.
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

    impl Sink for Writes {
        fn is_ready(&self, _: Timespec) -> bool {
            true
        }
    }

    #[test]
    fn lines_wait_for_a_stalled_reader_up_to_a_limit() {
        let (reader, writer) = io::pipe().unwrap();
        let lines = &*Box::leak(Box::new(Lines::to(writer)));
        let line = "x".repeat(1_023) + "\n";
        let sent = 2 * MAX_BACKLOG_BYTES / line.len();
        (0..sent).for_each(|_| lines.take(line.as_bytes(), false));
        let kept = sent - lines.lost.load(Ordering::Relaxed) as usize;
        assert!((sent / 2..sent).contains(&kept), "{kept} of {sent}");

        let reading = std::thread::spawn(move || io::BufRead::lines(io::BufReader::new(reader)).take(kept).count());
        while !lines.lock().backlog.is_empty() {
            lines.finish();
        }
        assert_eq!(reading.join().unwrap(), kept);
    }

    #[tokio::test(start_paused = true)]
    async fn request_lines_are_batched_in_order_and_flushed_promptly() {
        let lines = &*Box::leak(Box::new(Lines::to(Writes::default())));
        let written = || std::mem::take(&mut lines.lock().out.0);
        ["a\n", "b\n", "c\n"].iter().for_each(|line| lines.take(line.as_bytes(), true));
        assert_eq!(written(), ["a\n"]);
        lines.take(b"warning\n", false);
        lines.take(b"d\n", true);
        assert_eq!(written(), ["b\nc\nwarning\n"]);
        sleep(2 * BATCH_WINDOW).await;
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
