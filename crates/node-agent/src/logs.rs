//! Reads container logs in the CRI format, with support for tailing and following. Unlike the
//! kubelet, it also reads the rotated files.
//!
//! Each line is `<time> <stdout|stderr> <F|P> <text>`, where `P` marks a partial line that
//! continues in the next.
//!
//! Upstream: `k8s.io/cri-client/pkg/logs`.

pub(crate) mod deleted_pods;
pub(crate) mod rotation;
pub(crate) mod symlinks;
pub(crate) mod termination_message;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

/// The read buffer size and the target size of a returned chunk, in bytes.
const CHUNK_BYTES: usize = 32 << 10;

/// The maximum line length. The runtime splits lines well below this.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// Selects and formats log lines. Corresponds to `PodLogOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Only return lines from this time onwards.
    pub since: Option<Timestamp>,
    /// Start this many lines before the end.
    pub tail_lines: Option<u64>,
    /// Stop after this many bytes of output.
    pub limit_bytes: Option<u64>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
}

/// Converts CRI log lines to output.
#[derive(Debug)]
struct LogFormatter {
    options: LogOptions,
    remaining_bytes: Option<u64>,
    /// Whether the next entry starts a new output line.
    at_line_start: bool,
}

impl LogFormatter {
    fn new(options: LogOptions) -> Self {
        Self { remaining_bytes: options.limit_bytes, options, at_line_start: true }
    }

    /// Returns whether the byte limit has been reached.
    fn limit_reached(&self) -> bool {
        self.remaining_bytes == Some(0)
    }

    fn write_line(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Some(CriLine { time, partial, text }) = parse_cri_line(line) else { return };
        if let Some(since) = self.options.since
            && parse_timestamp(time).is_none_or(|t| t < since)
        {
            return;
        }

        let mut output = Vec::with_capacity(time.len() + text.len() + 2);
        if self.options.timestamps && self.at_line_start {
            output.extend_from_slice(time);
            output.push(b' ');
        }

        output.extend_from_slice(text);
        if !partial {
            output.push(b'\n');
        }

        self.at_line_start = !partial;
        if let Some(remaining_bytes) = &mut self.remaining_bytes {
            output.truncate(usize::try_from(*remaining_bytes).unwrap_or(usize::MAX));
            *remaining_bytes -= output.len() as u64;
        }

        out.extend_from_slice(&output);
    }
}

/// One line of a CRI log file.
struct CriLine<'a> {
    /// The RFC 3339 timestamp.
    time: &'a [u8],
    /// Whether the container's line continues in the next one.
    partial: bool,
    text: &'a [u8],
}

/// Parses a CRI log line. Returns `None` if it is malformed.
fn parse_cri_line(line: &[u8]) -> Option<CriLine<'_>> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut fields = line.splitn(4, |b| *b == b' ');
    let time = fields.next()?;
    let _stream = fields.next()?;
    let tags = fields.next()?;
    let text = fields.next().unwrap_or_default();
    let partial = tags.split(|b| *b == b':').next() == Some(b"P");

    Some(CriLine { time, partial, text })
}

fn parse_timestamp(time: &[u8]) -> Option<Timestamp> {
    std::str::from_utf8(time).ok()?.parse().ok()
}

/// Reads one container log. Reads block, so call it from a blocking task.
#[derive(Debug)]
pub struct LogReader {
    path: PathBuf,
    file: BufReader<File>,
    /// The files that follow `file`, oldest first. They are open, so rotation cannot delete them.
    newer_files: VecDeque<File>,
    /// The inode of the newest file.
    inode: u64,
    /// The start of a line whose end has not been written yet.
    partial_line: Vec<u8>,
    formatter: LogFormatter,
}

impl LogReader {
    /// Opens the log at `path` and seeks to the first requested line.
    ///
    /// # Errors
    /// If the file does not exist or cannot be read.
    pub fn open(path: &Path, options: LogOptions) -> io::Result<Self> {
        let mut files = open_with_rotated_files(path)?;
        if let Some(lines) = options.tail_lines {
            seek_to_tail(&mut files, lines)?;
        }

        let file = files.pop_front().ok_or(io::ErrorKind::NotFound)?;
        let inode = files.back().unwrap_or(&file).metadata()?.ino();
        let path = path.to_owned();
        let file = BufReader::with_capacity(CHUNK_BYTES, file);
        Ok(Self {
            path,
            file,
            newer_files: files,
            inode,
            partial_line: Vec::new(),
            formatter: LogFormatter::new(options),
        })
    }

    /// Returns the next chunk of output. It is empty at the current end of the log.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        while out.len() < CHUNK_BYTES && !self.formatter.limit_reached() {
            let n =
                (&mut self.file).take(MAX_LINE_BYTES).read_until(b'\n', &mut self.partial_line)?;
            if self.partial_line.last() == Some(&b'\n')
                || self.partial_line.len() as u64 >= MAX_LINE_BYTES
            {
                let line = std::mem::take(&mut self.partial_line);
                self.formatter.write_line(&line, &mut out);
            } else if n == 0 && !self.advance_file()? {
                break;
            }
        }

        Ok(out)
    }

    /// Returns whether the byte limit has been reached.
    #[must_use]
    pub fn limit_reached(&self) -> bool {
        self.formatter.limit_reached()
    }

    /// Called at EOF. Continues with the next file, reopens the log if it was rotated, or rewinds
    /// it if it was truncated. Returns whether it did any of these.
    fn advance_file(&mut self) -> io::Result<bool> {
        if let Some(file) = self.newer_files.pop_front() {
            self.file = BufReader::with_capacity(CHUNK_BYTES, file);
            self.partial_line.clear();
            return Ok(true);
        }

        let current = match std::fs::metadata(&self.path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        };

        if current.ino() != self.inode {
            let file = File::open(&self.path)?;
            self.inode = file.metadata()?.ino();
            self.file = BufReader::with_capacity(CHUNK_BYTES, file);
        } else if current.len() < self.file.stream_position()? {
            self.file.seek(SeekFrom::Start(0))?;
        } else {
            return Ok(false);
        }

        self.partial_line.clear();
        Ok(true)
    }
}

/// Opens the rotated files of a log and the log itself, oldest first.
fn open_with_rotated_files(path: &Path) -> io::Result<VecDeque<File>> {
    let open_if_exists = |path: &Path| match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    };

    // Open the log first. If it is rotated now, it shows up again in the list below. It is missing
    // between its rotation and the runtime's reopening it.
    let current = open_if_exists(path)?;
    let current_inode = current.as_ref().map(File::metadata).transpose()?.map(|file| file.ino());

    let mut files = VecDeque::new();
    for rotated in rotation::rotated_files(path)? {
        let Some(file) = open_if_exists(&rotated)? else { continue };
        if Some(file.metadata()?.ino()) == current_inode {
            break;
        }
        files.push_back(file);
    }

    files.extend(current);
    Ok(files)
}

/// Drops the files before the last `lines` lines of the container's output, and seeks the first
/// remaining one to their start. A line may have several records, also in different files.
fn seek_to_tail(files: &mut VecDeque<File>, mut lines: u64) -> io::Result<()> {
    // The last record ends a line even if it is partial.
    let mut is_last = true;
    let mut precedes_tail = |record: &[u8]| {
        let is_partial = parse_cri_line(record).is_some_and(|record| record.partial);
        if !std::mem::take(&mut is_last) && is_partial {
            return false;
        }

        let remaining = lines.checked_sub(1);
        lines = remaining.unwrap_or(0);
        remaining.is_none()
    };

    for index in (0..files.len()).rev() {
        if let Some(offset) = rfind_record(&files[index], &mut precedes_tail)? {
            files[index].seek(SeekFrom::Start(offset))?;
            files.drain(..index);
            break;
        }
    }

    Ok(())
}

/// Scans a file backwards, and returns the end of the last record that `matches`. That gets at least
/// the record's header.
fn rfind_record(file: &File, mut matches: impl FnMut(&[u8]) -> bool) -> io::Result<Option<u64>> {
    /// Covers the time, the stream and the tags.
    const HEADER_BYTES: u64 = 64;

    let length = file.metadata()?.len();
    let mut record_end = length;
    let mut block_end = length;
    let mut block = Vec::new();

    while block_end > 0 {
        // Read past the block, for the header of a record that starts at its end.
        let block_start = block_end.saturating_sub(CHUNK_BYTES as u64);
        let index_of = |offset: u64| usize::try_from(offset - block_start).unwrap_or(usize::MAX);
        block.resize(index_of(length.min(block_end + HEADER_BYTES)), 0);
        file.read_exact_at(&mut block, block_start)?;

        let newlines = (block_start..block_end).rev().filter(|at| block[index_of(*at)] == b'\n');
        for start in newlines.map(|at| at + 1).chain((block_start == 0).then_some(0)) {
            // A trailing newline does not start another record.
            if start == record_end {
                continue;
            }
            if matches(&block[index_of(start)..index_of(record_end).min(block.len())]) {
                return Ok(Some(record_end));
            }
            record_end = start;
        }

        block_end = block_start;
    }

    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn stamp(second: u32) -> String {
        format!("2024-01-01T00:00:{second:02}.000000000Z")
    }

    fn log(lines: &[(u32, &str, &str)]) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        append(&path, lines);
        (dir, path)
    }

    fn append(path: &Path, lines: &[(u32, &str, &str)]) {
        let mut file = File::options().create(true).append(true).open(path).unwrap();
        for (second, tag, text) in lines {
            writeln!(file, "{} stdout {tag} {text}", stamp(*second)).unwrap();
        }
    }

    fn read(path: &Path, options: LogOptions) -> String {
        let mut reader = LogReader::open(path, options).unwrap();
        String::from_utf8(reader.next_chunk().unwrap()).unwrap()
    }

    const LINES: [(u32, &str, &str); 4] =
        [(1, "F", "one"), (2, "P", "tw"), (3, "F", "o"), (4, "F", "three and more")];

    #[test]
    fn partial_lines_are_joined_with_one_timestamp() {
        let (_dir, path) = log(&LINES);
        assert_eq!(read(&path, LogOptions::default()), "one\ntwo\nthree and more\n");

        let output = read(&path, LogOptions { timestamps: true, ..LogOptions::default() });
        assert_eq!(
            output,
            format!("{} one\n{} two\n{} three and more\n", stamp(1), stamp(2), stamp(4))
        );
    }

    #[test]
    fn since_tail_and_limit_select_output() {
        let (_dir, path) = log(&LINES);
        let since = parse_timestamp(stamp(4).as_bytes());
        assert_eq!(read(&path, LogOptions { since, ..LogOptions::default() }), "three and more\n");

        let tail = |n| read(&path, LogOptions { tail_lines: Some(n), ..LogOptions::default() });
        assert_eq!((tail(0).as_str(), tail(1).as_str()), ("", "three and more\n"));
        assert_eq!(tail(2), "two\nthree and more\n");
        assert_eq!(tail(99), "one\ntwo\nthree and more\n");

        let mut reader =
            LogReader::open(&path, LogOptions { limit_bytes: Some(6), ..LogOptions::default() })
                .unwrap();

        assert_eq!(
            (reader.next_chunk().unwrap(), reader.limit_reached()),
            (b"one\ntw".to_vec(), true)
        );
    }

    #[test]
    fn tail_counts_whole_lines_across_files() {
        let (dir, path) = log(&[(3, "P", "c"), (4, "F", "d"), (5, "P", "e"), (6, "P", "f")]);
        append(&dir.path().join("0.log.20240101-000002"), &[(1, "F", "a"), (2, "P", "b")]);

        let tail = |n| read(&path, LogOptions { tail_lines: Some(n), ..LogOptions::default() });
        assert_eq!([0, 1, 2, 3].map(tail), ["", "ef", "bcd\nef", "a\nbcd\nef"]);
    }

    #[test]
    fn tail_reads_across_block_boundaries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let long = "x".repeat(CHUNK_BYTES - 7);
        append(&path, &[(1, "F", "first"), (2, "F", &long), (3, "F", "last")]);

        assert_eq!(
            read(&path, LogOptions { tail_lines: Some(1), ..LogOptions::default() }),
            "last\n"
        );

        let output = read(&path, LogOptions { tail_lines: Some(2), ..LogOptions::default() });
        assert_eq!(output.len(), long.len() + "\nlast\n".len());
    }

    #[test]
    fn follow_handles_incomplete_lines_and_rotation() {
        let (dir, path) = log(&LINES[..1]);
        let mut reader = LogReader::open(&path, LogOptions::default()).unwrap();
        assert_eq!(reader.next_chunk().unwrap(), b"one\n");
        assert!(reader.next_chunk().unwrap().is_empty());

        let mut file = File::options().append(true).open(&path).unwrap();
        write!(file, "{} stdout F ha", stamp(5)).unwrap();
        assert!(
            reader.next_chunk().unwrap().is_empty(),
            "an incomplete line should not be returned"
        );

        writeln!(file, "lf").unwrap();
        assert_eq!(reader.next_chunk().unwrap(), b"half\n");
        std::fs::rename(&path, dir.path().join("0.log.old")).unwrap();
        assert!(reader.next_chunk().unwrap().is_empty());
        append(&path, &[(6, "F", "new")]);
        assert_eq!(reader.next_chunk().unwrap(), b"new\n");
    }

    #[test]
    fn tail_and_full_reads_include_rotated_files() {
        let (dir, path) = log(&[]);
        append(&dir.path().join("0.log.20240101-000002"), &[(1, "F", "a"), (2, "F", "b")]);
        append(&dir.path().join("0.log.20240101-000004"), &[(3, "F", "c"), (4, "F", "d")]);
        append(&dir.path().join("0.log.20240101-000003.gz"), &[(3, "F", "not ours")]);
        append(&dir.path().join("10.log.20240101-000001"), &[(1, "F", "another attempt")]);

        let tail = |n| read(&path, LogOptions { tail_lines: Some(n), ..LogOptions::default() });
        assert_eq!([0, 1, 2, 3].map(tail), ["", "d\n", "c\nd\n", "b\nc\nd\n"]);

        append(&path, &[(5, "F", "e")]);
        assert_eq!([1, 2, 99].map(tail), ["e\n", "d\ne\n", "a\nb\nc\nd\ne\n"]);
        assert_eq!(read(&path, LogOptions::default()), tail(99));

        // The runtime has not reopened the log yet.
        std::fs::rename(&path, dir.path().join("0.log.20240101-000005")).unwrap();
        let options = LogOptions { tail_lines: Some(2), ..LogOptions::default() };
        let mut reader = LogReader::open(&path, options).unwrap();
        assert_eq!(reader.next_chunk().unwrap(), b"d\ne\n");
        append(&path, &[(6, "F", "f")]);
        assert_eq!(reader.next_chunk().unwrap(), b"f\n");
    }

    #[test]
    fn malformed_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, "nonsense\n\n\u{0} \n").unwrap();
        assert_eq!(read(&path, LogOptions::default()), "");
    }
}
