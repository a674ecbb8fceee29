//! Log lines on their way to standard error.
//!
//! Whoever reads them may be slow, or have stopped (`| less`). Threads that serve must not wait for that: they leave their lines here, and
//! a thread of its own writes them. Beyond a bound they are lost, and counted.

use std::io::{self, Write};
use std::time::Duration;

use metrics::counter;
use parking_lot::{Condvar, Mutex};

/// Most bytes that wait to be written. As many again may be on their way.
const MAX_WAITING_BYTES: usize = 4 << 20;

/// How long whoever ends the process waits for what is still to be written.
const FAREWELL: Duration = Duration::from_secs(2);

/// This process's.
pub(super) static LINES: Lines = Lines::new();

/// Lines between those who log and the thread that writes.
pub(super) struct Lines {
    waiting: Mutex<Waiting>,
    /// Wakes the thread that writes.
    came: Condvar,
    /// Wakes whoever waits until all is written.
    written: Condvar,
}

struct Waiting {
    text: Vec<u8>,
    /// Lines that were lost since the last that was taken to be written.
    lost: u64,
    /// Whether some are on their way.
    writing: bool,
}

impl Lines {
    const fn new() -> Self {
        Self {
            waiting: Mutex::new(Waiting {
                text: Vec::new(),
                lost: 0,
                writing: false,
            }),
            came: Condvar::new(),
            written: Condvar::new(),
        }
    }

    /// Writes what comes, for as long as the process lives.
    pub(super) fn write_to(&self, mut output: impl Write) {
        loop {
            let (text, lost) = self.take();
            // That nobody reads any more is no reason to end.
            let _ = output.write_all(&text);
            if lost > 0 {
                tracing::warn!(
                    lines = lost,
                    "log lines were lost: standard error was not read in time"
                );
            }
        }
    }

    fn take(&self) -> (Vec<u8>, u64) {
        let mut waiting = self.waiting.lock();
        waiting.writing = false;
        self.written.notify_all();
        while waiting.text.is_empty() {
            self.came.wait(&mut waiting);
        }
        waiting.writing = true;
        (
            std::mem::take(&mut waiting.text),
            std::mem::take(&mut waiting.lost),
        )
    }

    /// Adds to what waits, however much that is, and returns when all of it is written; where nobody reads, after [`FAREWELL`].
    pub(super) fn last_words(&self, words: &str) {
        let mut waiting = self.waiting.lock();
        waiting.text.extend_from_slice(words.as_bytes());
        self.came.notify_one();
        let unwritten = |waiting: &mut Waiting| waiting.writing || !waiting.text.is_empty();
        self.written.wait_while_for(&mut waiting, unwritten, FAREWELL);
    }
}

impl Write for &Lines {
    /// Takes a line, or loses it. Never waits for whoever reads.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut waiting = self.waiting.lock();
        let fits = waiting.text.len() + line.len() <= MAX_WAITING_BYTES;
        if fits {
            waiting.text.extend_from_slice(line);
            self.came.notify_one();
        } else {
            waiting.lost += 1;
        }
        drop(waiting);
        if !fits {
            counter!("holdfast_log_lines_lost_total").increment(1);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// An output that shows what it is given, and takes it once it may.
    struct Slow {
        shown: Sender<Vec<u8>>,
        may_go_on: Receiver<()>,
    }

    impl Write for Slow {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // The test may have ended.
            let _ = self.shown.send(bytes.to_vec());
            let _ = self.may_go_on.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn who_logs_does_not_wait_for_who_reads_and_last_words_come_out() {
        let lines: &'static Lines = Box::leak(Box::new(Lines::new()));
        let ((shown, seen), (go_on, may_go_on)) = (channel(), channel());
        std::thread::spawn(move || lines.write_to(Slow { shown, may_go_on }));
        let log = |line: &[u8]| {
            let mut lines = lines;
            lines.write_all(line).expect("it is taken, or lost");
        };
        log(b"first\n");
        assert_eq!(seen.recv().expect("it is written"), b"first\n");
        // Nobody reads from here on.
        let quarter = vec![b'.'; MAX_WAITING_BYTES / 4];
        (0..4).for_each(|_| log(&quarter));
        (0..3).for_each(|_| log(b"too much\n"));
        assert_eq!(lines.waiting.lock().lost, 3);

        drop(go_on);
        lines.last_words("the end\n");
        let rest: Vec<u8> = seen.try_iter().flatten().collect();
        assert_eq!(rest.len(), MAX_WAITING_BYTES + "the end\n".len());
        assert!(rest.ends_with(b"the end\n"));
    }
}
