//! Differential tests against a real etcd: thousands of random requests, and an etcdctl script.
#![allow(clippy::disallowed_methods)] // Test code.

use anyhow::ensure;
use integration_tests::etcd::{self, check_serving, start_store};
use integration_tests::host::Trial;
use integration_tests::{binary_path, host, processes};
use testkit::wait::eventually;

const STEPS: &str = "2000";
const SEEDS: [&str; 2] = ["1", "2"];

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials: Vec<Trial> = SEEDS
        .iter()
        .map(|seed| {
            trial(format!("store_agrees_with_an_etcd_seed_{seed}"), || {
                host::block_on(random_requests_match(seed))
            })
        })
        .collect();

    trials.push(trial("store_agrees_with_an_etcd_for_etcdctl".to_owned(), || {
        host::block_on(etcdctl_script_matches())
    }));
    trials
}

fn trial(name: String, test: impl FnOnce() -> anyhow::Result<()> + Send + 'static) -> Trial {
    host::trial(name, test).requires("etcd", etcd::is_installed())
}

/// Runs a program with the endpoints of an empty etcd and an empty store, and returns its output.
async fn compare(program: &str, before: &[&str], after: &[&str]) -> anyhow::Result<String> {
    let dir = tempfile::tempdir()?;
    let (_etcd, reference) = etcd::start_etcd(dir.path()).await?;
    let data = format!("data_dir={}", dir.path().join("ours").display());
    let (_store, ours) = start_store(dir.path(), &data)?;
    eventually("the store responds", async || check_serving(&ours).await).await?;

    let args = [before, &[&reference, &ours], after].concat();
    host::output(program, &args)
}

async fn random_requests_match(seed: &str) -> anyhow::Result<()> {
    let program = binary_path("examples/etcd_diff")?.display().to_string();
    // The program fails if any response differs.
    let output = compare(&program, &[], &[seed, STEPS]).await?;
    ensure!(output.contains(&format!("seed {seed}: 0 differences")), "{output}");
    Ok(())
}

async fn etcdctl_script_matches() -> anyhow::Result<()> {
    let script = processes::repo_path("crates/store/examples/etcdctl.sh");
    let output = compare("sh", &[&script.display().to_string()], &[]).await?;
    ensure!(output.contains("same: ") && !output.contains("DIFFERS"), "{output}");
    Ok(())
}
