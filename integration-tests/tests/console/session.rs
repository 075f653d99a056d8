//! A browser that is signed in to a console, and the steps that several tests take with it.

use anyhow::ensure;
use integration_tests::Cluster;

use super::ConsoleProcess;
use super::browser::Browser;

/// The markup that the manifests put into names, values, events and logs.
pub(super) const MARKUP: &str = "<img id=injected>";

pub(super) const CONFIRM: &str = "#action [value=confirm]";
pub(super) const PREVIEW: &str = "#action [value=preview]";
pub(super) const ALERT: &str = "#action [role=alert]";

/// A browser that is signed in to the administrator's console.
pub(super) struct Session {
    pub(super) browser: Browser,
    _console: ConsoleProcess,
    pub(super) cluster: Cluster,
}

impl Session {
    pub(super) async fn start(cluster: Cluster) -> anyhow::Result<Self> {
        cluster.up()?;
        let mut console = ConsoleProcess::start(&cluster.dir().join("admin.kubeconfig"))?;
        let link = console.next_link()?;

        let browser = Browser::start().await?;
        browser.open(&link.replace("#code=", "map#code=wrong")).await?;
        browser.sees("h1", "Sign in").await?;

        browser.open(&link).await?;
        browser.sees("h1", "Overview").await?;
        ensure!(browser.run("return location.hash + document.cookie").await? == "");

        Ok(Self { browser, _console: console, cluster })
    }

    pub(super) fn cli(&self, line: &str) -> anyhow::Result<String> {
        self.cluster.run_cli(&line.split(' ').collect::<Vec<_>>())
    }

    pub(super) fn apply(&self, manifest: &str) -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, manifest)?;
        self.cluster.run_cli(&["apply", "-f", &file.path().to_string_lossy()]).map(drop)
    }

    /// Opens an action's dialog, confirms it, and waits for the message.
    pub(super) async fn confirm(&self, action: &str, message: &str) -> anyhow::Result<()> {
        self.browser.click(&format!("[data-action={action}]")).await?;
        self.browser.click(CONFIRM).await?;
        self.browser.sees(".toast", message).await
    }

    pub(super) async fn sees_escaped_markup(&self, selector: &str) -> anyhow::Result<()> {
        self.browser.sees(selector, MARKUP).await?;
        ensure!(self.browser.run("return document.getElementById('injected')").await?.is_null());
        Ok(())
    }

    /// Replaces text in the YAML editor and starts the dry run.
    pub(super) async fn preview_edit(&self, from: &str, to: &str) -> anyhow::Result<()> {
        self.browser.sees(".editor", "").await?;

        let script = "const { view } = document.querySelector('.editor');
            const insert = view.state.doc.toString().replace(...arguments);
            view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert } })";
        self.browser.client.execute(script, vec![from.into(), to.into()]).await?;
        self.browser.click(PREVIEW).await
    }
}
