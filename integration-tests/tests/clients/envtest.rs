//! Starts the binaries of `ironclad envtest` with the flags that envtest passes. Its real suites are in `ecosystem`.

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::ensure;
use auth::pki::{CertificateAuthority, LEAF_VALIDITY, Subject};
use integration_tests::host::Trial;
use integration_tests::sandbox::expect_exit;
use integration_tests::{binary_path, host, ports};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testkit::wait::eventually_blocking;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial(
            "envtest_serves_from_memory_and_collects_garbage_on_request",
            serves_and_collects_garbage,
        ),
        host::trial(
            "envtest_rejects_flags_by_name_and_replaces_no_file",
            rejects_flags_and_replaces_no_file,
        ),
    ]
}

fn create_assets(dir: &Path, exit_code: i32) -> anyhow::Result<String> {
    expect_exit(
        Command::new(binary_path("ironclad")?).args(["envtest", "--dir"]).arg(dir),
        exit_code,
    )
}

/// A process that is killed if the test fails.
struct Server(Child);

impl Server {
    fn stop(mut self) -> anyhow::Result<()> {
        kill(Pid::from_raw(self.0.id().try_into()?), Signal::SIGTERM)?;
        ensure!(self.0.wait()?.success(), "it did not stop cleanly");
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _may_have_exited = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn write_credentials(dir: &Path) -> anyhow::Result<()> {
    let now = jiff::Timestamp::now().as_second();
    let ca = CertificateAuthority::generate("envtest", now)?;
    let serving =
        ca.issue(&Subject::client("apiserver", None).serving(["localhost"]), now, LEAF_VALIDITY)?;

    for (name, text) in [
        ("apiserver.crt", serving.cert.as_str()),
        ("apiserver.key", &serving.key),
        ("sa.key", &ca.pair().key),
        ("tokens", "secret,admin,1,system:masters"),
    ] {
        std::fs::write(dir.join(name), text)?;
    }
    Ok(())
}

fn serves_and_collects_garbage() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    for _twice in 0..2 {
        ensure!(Path::new(create_assets(dir, 0)?.trim()) == dir);
    }
    write_credentials(dir)?;

    let etcd_url = format!("http://127.0.0.1:{}", ports::reserve()?);
    let port = ports::reserve()?;
    let start = |name: &str, flags: String, collects_garbage: &str| {
        let mut command = Command::new(dir.join(name));
        command
            .args(flags.split(' '))
            .current_dir(dir)
            .env("IRONCLAD_ENVTEST_GC", collects_garbage)
            .spawn()
            .map(Server)
    };
    let start_api_server = |collects_garbage: &str| {
        let flags = format!(
            "--allow-privileged=true --authorization-mode=RBAC --bind-address=127.0.0.1 --cert-dir=. --token-auth-file=tokens \
             --disable-admission-plugins=ServiceAccount --etcd-servers={etcd_url} --secure-port={port} \
             --service-account-key-file=unused --service-account-signing-key-file=sa.key --service-cluster-ip-range=10.0.0.0/24"
        );
        start("kube-apiserver", flags, collects_garbage)
    };
    let expect = |method: &str, path: &str, body: &str, text: &str| {
        eventually_blocking(TIMEOUT, text, || {
            let url = format!("https://127.0.0.1:{port}/api/v1/namespaces{path}");
            let flags = [
                "-sk",
                "--noproxy",
                "*",
                "-X",
                method,
                "--oauth2-bearer",
                "secret",
                "--json",
                body,
                &url,
            ];
            let response = host::output("curl", &flags)?;
            ensure!(response.contains(text), "{response}");
            Ok(())
        })
    };

    let etcd = start(
        "etcd",
        format!("--data-dir=data --listen-client-urls={etcd_url} --unsafe-no-fsync=true"),
        "",
    )?;
    let api_server = start_api_server("")?;
    let owner = r#"{"apiVersion": "v1", "kind": "Secret", "name": "gone", "uid": "1"}"#;
    expect(
        "POST",
        "/default/configmaps",
        &format!(r#"{{"metadata": {{"name": "a", "ownerReferences": [{owner}]}}}}"#),
        "creationTimestamp",
    )?;
    expect("POST", "", r#"{"metadata": {"name": "doomed"}}"#, "Active")?;
    expect("DELETE", "/doomed", "{}", "Terminating")?;
    expect("GET", "/default/configmaps/a", "", "ownerReferences")?;
    api_server.stop()?;

    // The store has outlived the API server.
    let api_server = start_api_server("true")?;
    expect("GET", "/default/configmaps/a", "", "NotFound")?;
    expect("GET", "/doomed", "", "NotFound")?;
    expect("GET", "/default/serviceaccounts/default", "", "NotFound")?;

    api_server.stop()?;
    ensure!(!dir.join("data").exists(), "the state is in --data-dir");
    etcd.stop()
}

fn rejects_flags_and_replaces_no_file() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    create_assets(dir.path(), 0)?;
    let run = |name: &str, flag: &str, exit_code| {
        expect_exit(Command::new(dir.path().join(name)).arg(flag), exit_code)
    };

    ensure!(run("etcd", "--help", 0)?.contains("  --unsafe-no-fsync\n"));
    ensure!(!run("kube-apiserver", "--help", 0)?.contains("--insecure-port"));
    for (name, flag) in
        [("etcd", "--snapshot-count"), ("kube-apiserver", "--feature-gates=ImageVolume=false")]
    {
        let error = run(name, flag, 1)?;
        ensure!(error.contains(&format!("{flag} is not supported")), "{error}");
    }

    let etcd = dir.path().join("etcd");
    std::fs::remove_file(&etcd)?;
    std::fs::write(&etcd, "the real one")?;
    ensure!(create_assets(dir.path(), 1)?.contains("is no link"));
    ensure!(std::fs::read_to_string(etcd)? == "the real one");
    Ok(())
}
