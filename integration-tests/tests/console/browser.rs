//! Drives headless Chromium through WebDriver. Every step waits until it can succeed.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use fantoccini::actions::{InputSource as _, KeyAction, KeyActions};
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use integration_tests::host;
use integration_tests::netns::command_with_pdeathsig;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use testkit::wait::{eventually, eventually_within};

/// Each test has its own network namespace, so the port is free.
const DRIVER_PORT: u16 = 9515;

const STEP_TIMEOUT: Duration = Duration::from_secs(90);

// WebDriver's codes for special keys.
pub(super) const ENTER: &str = "\u{e007}";
pub(super) const ESCAPE: &str = "\u{e00c}";
pub(super) const SHIFT: &str = "\u{e008}";
pub(super) const TAB: &str = "\u{e004}";
pub(super) const CONTROL: &str = "\u{e009}";

/// Records script errors and violations of the Content Security Policy.
const RECORD_FAULTS: &str = "
    window.faults = [];
    for (const type of ['error', 'unhandledrejection', 'securitypolicyviolation']) {
        addEventListener(type, (e) => faults.push(`${e.message ?? e.reason ?? e.violatedDirective}`));
    }";

/// Returns the text of each button that lies beyond its card's edge, and of each cut-off message.
const FIND_CLIPPED: &str = "
    const visible = (selector) => [...document.querySelectorAll(selector)].filter((e) => e.checkVisibility());
    // On a phone, a table may scroll.
    const cells = innerWidth > 1000 ? ', td.wrap' : '';
    const buttons = visible('#main :is(button, .button), dialog button' + cells)
        .filter((e) => e.getBoundingClientRect().right > (e.closest('.card') ?? document.body).getBoundingClientRect().right);
    const texts = visible('body, .event p').filter((e) => e.scrollWidth > e.clientWidth + 1);
    return [...buttons, ...texts].map((e) => e.textContent.slice(0, 60));";

/// ChromeDriver and its browser. Dropping this kills their process group.
struct Driver {
    child: Child,
    _home: tempfile::TempDir,
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGKILL);
        let _ = self.child.wait();
    }
}

pub(super) struct Browser {
    pub(super) client: Client,
    _driver: Driver,
}

impl Browser {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let home = tempfile::tempdir()?;
        let child = command_with_pdeathsig("chromedriver")
            .arg(format!("--port={DRIVER_PORT}"))
            .envs([("HOME", home.path()), ("TMPDIR", home.path())])
            .process_group(0)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let driver = Driver { child, _home: home };

        let mut arguments = vec![
            "--headless",
            "--window-size=1440,1000",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--remote-debugging-pipe",
        ];
        if nix::unistd::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }

        let mut builder = ClientBuilder::new(HttpConnector::new());
        builder.capabilities(serde_json::from_value(
            json!({"goog:chromeOptions": {"args": arguments}}),
        )?);
        let url = format!("http://127.0.0.1:{DRIVER_PORT}");
        let client =
            eventually("Chromium starts", async || Ok(builder.connect(&url).await?)).await?;

        Ok(Self { client, _driver: driver })
    }

    /// Loads a URL, which may be relative to the current page.
    pub(super) async fn open(&self, url: &str) -> anyhow::Result<()> {
        self.check_faults().await?;

        // Chromium cancels requests when a starting pod adds a network interface.
        self.retry(url, async || {
            self.client.goto(url).await?;
            let has_started = Locator::Css("[data-connection]:not([data-connection=connecting])");
            Ok(self.client.wait().for_element(has_started).await.map(drop)?)
        })
        .await?;

        self.run(RECORD_FAULTS).await.map(drop)
    }

    pub(super) async fn check_faults(&self) -> anyhow::Result<()> {
        let faults = self.run("return window.faults ?? []").await?;
        ensure!(faults == json!([]), "the page reported errors: {faults}");
        Ok(())
    }

    pub(super) async fn run(&self, script: &str) -> anyhow::Result<Value> {
        Ok(self.client.execute(script, Vec::new()).await?)
    }

    /// Checks that nothing is cut off on a laptop or a phone. If `CONSOLE_SCREENSHOTS` names a
    /// directory, it saves a picture of each there.
    pub(super) async fn check_layout(&self, name: &str) -> anyhow::Result<()> {
        for (width, height) in [(1280, 900), (390, 1600)] {
            let screen =
                json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
            self.devtools("Emulation.setDeviceMetricsOverride", &screen).await?;

            if let Ok(directory) = std::env::var("CONSOLE_SCREENSHOTS") {
                let picture = self.client.screenshot().await?;
                std::fs::write(format!("{directory}/{name}-{width}.png"), picture)?;
            }
            let clipped = self.run(FIND_CLIPPED).await?;
            ensure!(clipped == json!([]), "{name} at {width} px cuts off {clipped}");
        }
        self.devtools("Emulation.clearDeviceMetricsOverride", &json!({})).await
    }

    /// Sends a command that WebDriver lacks. A window cannot be as narrow as a phone.
    async fn devtools(&self, command: &str, parameters: &Value) -> anyhow::Result<()> {
        let session = self.client.session_id().await?.context("no session")?;
        let url = format!("http://127.0.0.1:{DRIVER_PORT}/session/{session}/goog/cdp/execute");
        let body = json!({"cmd": command, "params": parameters}).to_string();
        host::output("curl", &["-fsS", "--noproxy", "*", "--json", &body, &url]).map(drop)
    }

    /// Repeats `step` until it succeeds. The timeout error includes the text of the page.
    async fn retry(
        &self,
        description: &str,
        step: impl AsyncFn() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Err(error) = eventually_within(STEP_TIMEOUT, description, step).await else {
            return Ok(());
        };

        let page = self.run("return `${location} ${window.faults} ${document.body.innerText}`");
        Err(error).context(format!("on the page {}", page.await?))
    }

    /// Waits until the number of visible elements that match and contain `text` is acceptable.
    async fn wait_for(
        &self,
        selector: &str,
        text: &str,
        accept: impl Fn(u64) -> bool,
    ) -> anyhow::Result<()> {
        let script = "return [...document.querySelectorAll(arguments[0])]
            .filter((e) => e.checkVisibility() && e.textContent.includes(arguments[1])).length";

        self.retry(&format!("{selector} with {text:?}"), async || {
            let found = self.client.execute(script, vec![selector.into(), text.into()]).await?;
            ensure!(found.as_u64().is_some_and(&accept), "found {found}");
            Ok(())
        })
        .await
    }

    pub(super) async fn sees(&self, selector: &str, text: &str) -> anyhow::Result<()> {
        self.wait_for(selector, text, |found| found > 0).await
    }

    pub(super) async fn counts(
        &self,
        selector: &str,
        text: &str,
        count: u64,
    ) -> anyhow::Result<()> {
        self.wait_for(selector, text, |found| found == count).await
    }

    pub(super) async fn click(&self, selector: &str) -> anyhow::Result<()> {
        self.retry(selector, async || {
            Ok(self.client.find(Locator::Css(selector)).await?.click().await?)
        })
        .await
    }

    /// Replaces the text of a field.
    pub(super) async fn fill(&self, selector: &str, text: &str) -> anyhow::Result<()> {
        self.retry(selector, async || {
            let field = self.client.find(Locator::Css(selector)).await?;
            field.clear().await?;
            Ok(field.send_keys(text).await?)
        })
        .await
    }

    /// Presses keys one after the other. `CONTROL` and `SHIFT` are held until the end.
    pub(super) async fn press(&self, keys: &str) -> anyhow::Result<()> {
        let mut actions = KeyActions::new("keyboard".to_owned());
        for value in keys.chars() {
            actions = actions.then(KeyAction::Down { value });
            if !CONTROL.contains(value) && !SHIFT.contains(value) {
                actions = actions.then(KeyAction::Up { value });
            }
        }

        self.client.perform_actions(actions).await?;
        Ok(self.client.release_actions().await?)
    }
}
