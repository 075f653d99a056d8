//! The page of a Compose app: its requests, a rollback, a backup and a restore.

use anyhow::ensure;
use integration_tests::{Cluster, host};
use testkit::wait::eventually;

use super::session::{CONFIRM, Session};

const PROJECT: &str = "
name: shop
services:
  web:
    image: ironclad/demo:0.1.0
    expose: [8080]
    environment: {RELEASE: VERSION}
    volumes: [data:/data]
    user: '0'
volumes: {data: {}}";

pub(super) async fn run() -> anyhow::Result<()> {
    let session = Session::start(Cluster::with_node()?).await?;
    let browser = &session.browser;
    let in_web =
        |command: &str| session.cli(&format!("exec -n shop statefulset/web -- /demo {command}"));

    let folder = tempfile::tempdir()?;
    let file = folder.path().join("compose.yaml");
    for version in ["first", "second"] {
        std::fs::write(&file, PROJECT.replace("VERSION", version))?;
        session.cli(&format!(
            "compose -f {} up --no-snapshot --monitor 0s --host web=shop.test",
            file.display()
        ))?;
    }
    let visit = ["-fsS", "--noproxy", "*", "-H", "Host: shop.test", "http://127.0.0.1/"];
    eventually("the site responds", async || host::output("curl", &visit)).await?;

    browser.open("/apps").await?;
    browser.sees("tr:has(.requests)", "://shop.test/").await?;
    browser.check_layout("apps").await?;
    browser.click("td [href='/apps?namespace=shop']").await?;

    session.confirm("rollback", "Release 3 is returning to release 1").await?;
    browser.sees("tr:has(.chip)", "back to 1").await?;
    ensure!(in_web("env")?.contains("RELEASE=first"));

    browser.sees("#recovery-points", "no verified backup").await?;
    session.confirm("backup", "waiting for its backup").await?;
    browser.sees("#recovery-points", "The last verified backup").await?;
    in_web("write /data/later 1")?;

    browser.click("[data-action=restore]").await?;
    browser.fill("[name=typed_name]", "shop").await?;
    browser.check_layout("restore").await?;
    browser.click(CONFIRM).await?;
    browser.sees(".restore", "Complete").await?;
    eventually("the app runs again", async || in_web("env")).await?;
    ensure!(in_web("cat /data/later").is_err());

    browser.check_layout("app").await?;
    browser.check_faults().await
}
