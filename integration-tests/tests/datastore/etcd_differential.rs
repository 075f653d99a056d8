//! A store answers as a real etcd does: thousands of random requests and a script of etcdctl, asked of both.
#![allow(clippy::disallowed_methods)] // a test as a whole

use anyhow::ensure;
use integration_tests::etcd::{self, answers, store};
use integration_tests::store_cluster::soon;
use integration_tests::{host, processes, program};
use libtest_mimic::Trial;

const STEPS: &str = "2000";
const SEEDS: [&str; 2] = ["1", "2"];

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials: Vec<Trial> = SEEDS
        .iter()
        .map(|seed| {
            trial(format!("store_agrees_with_an_etcd_seed_{seed}"), || {
                host::block_on(requests(seed))
            })
        })
        .collect();
    trials.push(trial("store_agrees_with_an_etcd_for_etcdctl".to_owned(), || {
        host::block_on(script())
    }));
    trials
}

fn trial(name: String, test: impl FnOnce() -> anyhow::Result<()> + Send + 'static) -> Trial {
    host::trial(name, test).with_ignored_flag(!etcd::is_here())
}

/// Runs a program with the addresses of an empty etcd and an empty store, and returns what it says.
async fn compare(program: &str, before: &[&str], behind: &[&str]) -> anyhow::Result<String> {
    let dir = tempfile::tempdir()?;
    let (_etcd, reference) = etcd::etcd(dir.path()).await?;
    let data = format!("data_dir={}", dir.path().join("ours").display());
    let (_store, ours) = store(dir.path(), &data)?;
    soon("the store answers", async || answers(&ours).await).await?;
    let words = [before, &[&reference, &ours], behind].concat();
    host::output(program, &words)
}

async fn requests(seed: &str) -> anyhow::Result<()> {
    let agree = program("examples/agree")?.display().to_string();
    // It fails if any answer differs.
    let said = compare(&agree, &[], &[seed, STEPS]).await?;
    ensure!(said.contains(&format!("seed {seed}: 0 differences")), "{said}");
    Ok(())
}

async fn script() -> anyhow::Result<()> {
    let script = processes::project("crates/store/examples/etcdctl.sh");
    let said = compare("sh", &[&script.display().to_string()], &[]).await?;
    ensure!(said.contains("same: ") && !said.contains("DIFFERS"), "{said}");
    Ok(())
}
