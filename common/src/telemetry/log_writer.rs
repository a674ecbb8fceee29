//! Non-blocking log writer for standard error.
//!
//! The reader of standard error may be slow or stopped (`| less`), and serving threads must not
//! block on it. They append lines to a buffer that a dedicated thread writes out. When the buffer
//! is full, lines are dropped and counted.

use std::io::{self, Write};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::process::METRICS;

/// Maximum size of the buffer, in bytes. The writer thread may hold as much again.
const MAX_BUFFERED_BYTES: usize = 4 << 20;

/// Maximum time to wait for the final flush before the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The process-wide log writer.
pub(super) static LOG_WRITER: LogWriter = LogWriter::new();

/// A bounded buffer between logging threads and the writer thread.
pub(super) struct LogWriter {
    buffer: Mutex<LogBuffer>,
    /// Wakes the writer thread.
    has_data: Condvar,
    /// Wakes threads that are waiting for a flush.
    written: Condvar,
}

struct LogBuffer {
    text: Vec<u8>,
    /// Number of lines dropped since the writer thread last took the buffer.
    dropped: u64,
    /// True while the writer thread is writing.
    writing: bool,
}

impl LogWriter {
    const fn new() -> Self {
        Self {
            buffer: Mutex::new(LogBuffer {
                text: Vec::new(),
                dropped: 0,
                writing: false,
            }),
            has_data: Condvar::new(),
            written: Condvar::new(),
        }
    }

    /// Writes buffered lines to `output`. Never returns.
    pub(super) fn write_to(&self, mut output: impl Write) {
        loop {
            let (text, dropped) = self.take_buffer();
            // A closed output is no reason to stop.
            let _ = output.write_all(&text);
            if dropped > 0 {
                tracing::warn!(
                    lines = dropped,
                    "dropped log lines: standard error was not read fast enough"
                );
            }
        }
    }

    fn take_buffer(&self) -> (Vec<u8>, u64) {
        let mut buffer = self.buffer.lock();
        buffer.writing = false;
        self.written.notify_all();
        while buffer.text.is_empty() {
            self.has_data.wait(&mut buffer);
        }
        buffer.writing = true;
        (
            std::mem::take(&mut buffer.text),
            std::mem::take(&mut buffer.dropped),
        )
    }

    /// Appends `message`, ignoring the size limit, and waits until everything is written or
    /// [`FLUSH_TIMEOUT`] elapses.
    pub(super) fn flush_with(&self, message: &str) {
        let mut buffer = self.buffer.lock();
        buffer.text.extend_from_slice(message.as_bytes());
        self.has_data.notify_one();
        let unwritten = |buffer: &mut LogBuffer| buffer.writing || !buffer.text.is_empty();
        self.written
            .wait_while_for(&mut buffer, unwritten, FLUSH_TIMEOUT);
    }
}

impl Write for &LogWriter {
    /// Buffers a line, or drops it if the buffer is full. Never waits for the output.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut buffer = self.buffer.lock();
        let fits = buffer.text.len() + line.len() <= MAX_BUFFERED_BYTES;
        if fits {
            buffer.text.extend_from_slice(line);
            self.has_data.notify_one();
        } else {
            buffer.dropped += 1;
        }
        drop(buffer);
        if !fits {
            METRICS.log_lines_dropped.increment(1);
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

    /// An output that reports each write to the test and then blocks until it is resumed.
    struct SlowOutput {
        written: Sender<Vec<u8>>,
        resume: Receiver<()>,
    }

    impl Write for SlowOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // The test may have ended.
            let _ = self.written.send(bytes.to_vec());
            let _ = self.resume.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn logging_never_blocks_and_final_flush_completes() {
        let writer: &'static LogWriter = Box::leak(Box::new(LogWriter::new()));
        let (written, received) = channel();
        let (resume_sender, resume) = channel();
        std::thread::spawn(move || writer.write_to(SlowOutput { written, resume }));
        let log = |line: &[u8]| {
            let mut writer = writer;
            writer.write_all(line).expect("logging never fails");
        };
        log(b"first\n");
        assert_eq!(received.recv().expect("receive the first line"), b"first\n");
        // The output is blocked from here on.
        let quarter = vec![b'.'; MAX_BUFFERED_BYTES / 4];
        (0..4).for_each(|_| log(&quarter));
        (0..3).for_each(|_| log(b"too much\n"));
        assert_eq!(writer.buffer.lock().dropped, 3);

        drop(resume_sender);
        writer.flush_with("the end\n");
        let rest: Vec<u8> = received.try_iter().flatten().collect();
        assert_eq!(rest.len(), MAX_BUFFERED_BYTES + "the end\n".len());
        assert!(rest.ends_with(b"the end\n"));
    }
}
