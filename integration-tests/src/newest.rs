//! The tools of today's hosts: the coreutils of Ubuntu 26.04, and the Docker, containerd 2 and restic of Debian 14.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::Context as _;

use crate::host;

/// The directory of uutils in the cache.
pub const UUTILS: &str = "ironclad-uutils/bin";

const DEBIAN_14_BINARIES: [&str; 2] =
    ["ironclad-debian13/opt/newest/usr/bin", "ironclad-debian13/opt/newest/usr/sbin"];

/// Is set for a test that has these tools first on its `PATH`. Its value is the directory of Docker's plugins.
pub const VARIABLE: &str = "NEWEST_DOCKER_PLUGINS";

const DOCKER_PLUGINS: &str = "ironclad-debian13/opt/newest/usr/libexec/docker/cli-plugins";

/// Returns the tools that the cache lacks.
#[must_use]
pub fn missing() -> Vec<&'static str> {
    let all = [UUTILS].into_iter().chain(DEBIAN_14_BINARIES);
    all.filter(|dir| !host::cache_path(dir).exists()).collect()
}

/// Returns the directories to put first on a `PATH`, each followed by a colon, if this test uses the tools.
#[must_use]
pub fn path_prefix() -> String {
    if std::env::var_os(VARIABLE).is_none() {
        return String::new();
    }
    directories()
}

fn directories() -> String {
    let all = [UUTILS].into_iter().chain(DEBIAN_14_BINARIES);
    all.map(|dir| format!("{}:", host::cache_path(dir).display())).collect()
}

/// Replaces this process with the test `name`, with the tools first on its `PATH`.
///
/// # Errors
/// It returns only if that test cannot be started.
pub fn run_test(name: &str) -> anyhow::Result<()> {
    let mut path = OsString::from(directories());
    path.push(std::env::var_os("PATH").context("no PATH")?);

    let mut test = Command::new(std::env::current_exe()?);
    test.args(["--exact", name, "--nocapture"]).env("PATH", path);
    Err(test.env(VARIABLE, host::cache_path(DOCKER_PLUGINS)).exec().into())
}
