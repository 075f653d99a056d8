//! Runs a command of the installer within a time limit, and explains its failure in one line.

use std::io::Seek as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `command`, and returns its standard output. After `timeout`, kills it and its children.
pub(crate) fn run(command: &mut Command, timeout: Duration) -> anyhow::Result<String> {
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    let program = program.to_string_lossy().into_owned();

    // A daemon that the command starts would keep a pipe open.
    let mut stdout = tempfile::tempfile()?;
    let mut stderr = tempfile::tempfile()?;
    command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let spawned = command.env("LC_ALL", "C").process_group(0).spawn();
    let mut child = spawned.with_context(|| format!("cannot run {program}"))?;

    let start = tokio::time::Instant::now();
    let status = loop {
        match child.try_wait()? {
            Some(status) => break Some(status),
            None if start.elapsed() < timeout => std::thread::sleep(POLL_INTERVAL),
            None => {
                killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL)?;
                child.wait()?;
                break None;
            }
        }
    };

    let [output, errors] = [&mut stdout, &mut stderr]
        .map(|file| file.rewind().and_then(|()| std::io::read_to_string(file)).unwrap_or_default());
    let reason = last_words(&errors).or_else(|| last_words(&output));
    let reason = reason.map(|text| format!(": {text}")).unwrap_or_default();

    match status {
        Some(status) if status.success() => Ok(output),
        Some(_) if errors.contains("error: ") => bail!("{}", reason.trim_start_matches(": ")),
        Some(status) => bail!("{program} ended with {status}{reason}"),
        None => bail!("{program} did not finish within {}s{reason}", timeout.as_secs()),
    }
}

/// Returns the error message in a command's output, or else its last line.
fn last_words(output: &str) -> Option<&str> {
    let message = output.split_once("error: ").map(|(_, message)| message);
    let words = message.or_else(|| output.trim().lines().next_back())?;
    Some(words.trim().trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(script: &str, timeout_s: u64) -> String {
        let result = run(Command::new("sh").args(["-c", script]), Duration::from_secs(timeout_s));
        result.unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn failure_is_explained_by_the_output() {
        assert_eq!(outcome("echo fine", 60), "fine\n");
        assert_eq!(outcome("echo 'error: no disk.' >&2; exit 1", 60), "no disk");
        assert_eq!(outcome("echo a; echo b; exit 3", 60), "sh ended with exit status: 3: b");
        assert!(outcome("sleep 600", 0).starts_with("sh did not finish within 0s"));
    }
}
