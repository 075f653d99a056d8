//! Paces bulk writes, so that a sync of the store never waits behind much of them.
//!
//! The kernel accepts writes at the speed of memory, and later hands them to the disk all at once. On an SD card,
//! 100 MB then delay every other sync by a minute. So a bulk writer flushes after each portion, and the portions
//! adapt to the disk's speed.

use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use crate::Clock;

/// How long the flush of one portion should take.
const TARGET_FLUSH_TIME: Duration = Duration::from_millis(800);

/// If the smallest portion takes this long, others keep the disk busy, and smaller portions do not help.
const CONTENDED_FLUSH_TIME: Duration = Duration::from_secs(3);

const MIN_PORTION_BYTES: u64 = 1 << 20;
const MAX_PORTION_BYTES: u64 = 64 << 20;

/// Decides when a writer flushes.
#[derive(Debug)]
pub struct WritePacer {
    clock: Clock,
    portion_bytes: u64,
    /// The lower limit of `portion_bytes`. It rises while the disk is contended.
    floor_bytes: u64,
    unflushed_bytes: u64,
    flush_time: Duration,
}

impl Default for WritePacer {
    fn default() -> Self {
        Self {
            clock: Clock::system(),
            portion_bytes: MIN_PORTION_BYTES,
            floor_bytes: MIN_PORTION_BYTES,
            unflushed_bytes: 0,
            flush_time: Duration::ZERO,
        }
    }
}

impl WritePacer {
    /// Counts a write. Returns whether the portion is complete, and [`Self::flush`] is due.
    pub fn count(&mut self, bytes: usize) -> bool {
        self.unflushed_bytes += bytes as u64;
        self.unflushed_bytes >= self.portion_bytes
    }

    /// Runs `sync`, which must wait until the disk has the counted writes, and sizes the next portion.
    ///
    /// # Errors
    /// Returns the error of `sync`.
    pub fn flush(&mut self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let started = self.clock.monotonic();
        sync()?;
        self.adapt(self.clock.monotonic().saturating_sub(started));
        Ok(())
    }

    /// Returns the time that all flushes have taken.
    #[must_use]
    pub fn flush_time(&self) -> Duration {
        self.flush_time
    }

    /// Returns a writer that appends to `file` at this pace.
    pub fn writer<'a>(&'a mut self, file: &'a File) -> PacedWriter<'a> {
        PacedWriter { pacer: self, file }
    }

    fn adapt(&mut self, elapsed: Duration) {
        if elapsed >= CONTENDED_FLUSH_TIME && self.portion_bytes == self.floor_bytes {
            self.floor_bytes = (2 * self.floor_bytes).min(MAX_PORTION_BYTES);
        }

        let flushed_bytes = u128::from(std::mem::take(&mut self.unflushed_bytes));
        let fitting = flushed_bytes * TARGET_FLUSH_TIME.as_micros() / elapsed.as_micros().max(1);
        let ceiling = (2 * self.portion_bytes).min(MAX_PORTION_BYTES);
        self.portion_bytes =
            u64::try_from(fitting).unwrap_or(ceiling).min(ceiling).max(self.floor_bytes);
        self.flush_time += elapsed;
    }
}

/// A file that is synced after each portion. The last portion is the caller's to sync.
#[derive(Debug)]
pub struct PacedWriter<'a> {
    pacer: &'a mut WritePacer,
    file: &'a File,
}

impl Write for PacedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = self.pacer.portion_bytes.saturating_sub(self.pacer.unflushed_bytes).max(1);
        let length = bytes.len().min(usize::try_from(room).unwrap_or(usize::MAX));

        let written = self.file.write(&bytes[..length])?;
        if self.pacer.count(written) {
            self.pacer.flush(|| self.file.sync_data())?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes 1 GiB to a simulated disk. Returns the longest flush, and the time of all.
    fn simulate(bytes_per_second: u64, latency: Duration) -> (Duration, Duration) {
        let mut pacer = WritePacer::default();
        let mut longest = Duration::ZERO;
        for _ in 0..4096 {
            if pacer.count(256 << 10) {
                let transfer_millis = pacer.unflushed_bytes * 1000 / bytes_per_second;
                let elapsed = latency + Duration::from_millis(transfer_millis);
                longest = longest.max(elapsed);
                pacer.adapt(elapsed);
            }
        }
        (longest, pacer.flush_time())
    }

    #[test]
    fn slow_disk_is_never_busy_for_long_and_keeps_most_of_its_speed() {
        let (longest, total) = simulate(2 << 20, Duration::from_millis(150));
        assert!(longest < Duration::from_secs(1), "{longest:?}");
        assert!(total < Duration::from_secs(512 * 3 / 2), "{total:?}");
    }

    #[test]
    fn fast_disk_is_rarely_flushed() {
        let (_, total) = simulate(1 << 30, Duration::from_millis(10));
        assert!(total < Duration::from_millis(1300), "{total:?}");
    }

    #[test]
    fn busy_neighbour_does_not_reduce_the_writer_to_a_crawl() {
        let (_, total) = simulate(1 << 30, Duration::from_secs(5));
        assert!(total < Duration::from_secs(120), "{total:?}");
    }
}
