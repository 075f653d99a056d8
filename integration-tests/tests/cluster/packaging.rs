//! `deploy/dist.sh` and `deploy/install.sh`. `/bin/true` stands in for the binary, whose debug build
//! takes long to compress. `just test-deb` runs a real package.

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{expect_error, host};

pub(crate) fn trials() -> Vec<Trial> {
    let has_dpkg = host::command_succeeds("dpkg-deb", &["--version"]);
    vec![
        host::trial("release_files_install_only_with_a_valid_checksum", install_verifies_checksum)
            .requires("dpkg-deb", has_dpkg),
    ]
}

fn install_verifies_checksum() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().display().to_string();
    let dist = repo_path("deploy/dist.sh").display().to_string();
    host::output(&dist, &["--binary", "/bin/true", "--output", &dir])?;

    let sums = std::fs::read_to_string(scratch.path().join("SHA256SUMS"))?;
    let find = |suffix: &str| {
        let line = sums.lines().find(|line| line.ends_with(suffix));
        line.and_then(|line| line.split_once("  ")).with_context(|| format!("no {suffix}: {sums}"))
    };

    let package = format!("{dir}/{}", find(".deb")?.1);
    let depends = host::output("dpkg-deb", &["--field", &package, "Depends"])?;
    for name in ["containerd", "runc", "containernetworking-plugins", "nftables", "libc6 (>= 2."] {
        ensure!(depends.contains(name), "{depends}");
    }

    let (checksum, name) = find(".tar.gz")?;
    let tarball = format!("{dir}/{name}");
    let installed = scratch.path().join("bin/ironclad");
    let install = |arguments: &[&str]| {
        let arguments = [arguments, &["--prefix", &dir]].concat();
        host::output(&format!("{dir}/install.sh"), &arguments)
    };

    // A damaged download, a wrong checksum and a missing one each install nothing.
    std::fs::write(&package, "damaged")?;
    expect_error(install(&[&package]), "Nothing was installed")?;
    expect_error(install(&["--sha256", "00", &tarball]), "Nothing was installed")?;
    std::fs::write(scratch.path().join("SHA256SUMS"), "")?;
    expect_error(install(&[&tarball]), "has no checksum")?;
    ensure!(!installed.exists(), "an unverified binary was installed");

    install(&["--sha256", checksum, &tarball])?;
    std::fs::remove_file(&installed)?;
    std::fs::write(scratch.path().join("SHA256SUMS"), &sums)?;
    install(&[&tarball])?;
    host::output(&installed.display().to_string(), &[]).map(drop)
}
