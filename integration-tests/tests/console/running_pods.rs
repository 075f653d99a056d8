//! What needs running containers: usage, shells, port forwards, fixes and kept logs.

use std::net::TcpStream;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::host;
use testkit::wait::{eventually, eventually_within};
use wire::apiserver::UsageHistoryRequest;
use wire::apiserver::node_client::NodeClient;

use super::ConsoleProcess;
use super::browser::{ENTER, SHIFT, TAB};
use super::session::{ALERT, CONFIRM, Session};

/// A node agent takes a sample once a minute.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Packs this host's BusyBox as the archive `$1/image.tar`, because the demo image has no shell.
const PACK_BUSYBOX: &str = r#"
    cd "$1" && mkdir bin && cp /bin/busybox bin/
    for name in sh sleep; do ln -s busybox bin/$name; done
    tar -cf layer.tar bin
    printf '{"architecture":"%s","os":"linux","config":{"Env":["PATH=/bin"]},
        "rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$(sha256sum <layer.tar | cut -c1-64)" >config.json
    echo '[{"Config":"config.json","RepoTags":["example.com/busybox:1"],"Layers":["layer.tar"]}]' \
        >manifest.json
    tar -cf image.tar manifest.json config.json layer.tar"#;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().to_string_lossy();
    host::output("sh", &["-ec", PACK_BUSYBOX, "sh", &path])?;
    session.cli(&format!("image load {path}/image.tar"))?;
    session.apply(include_str!("running_pods.yaml"))?;
    session.cli("wait --for=condition=Ready pod/shell --timeout 120s")?;

    shell_runs_commands_and_exits_with_its_dialog(session).await?;
    shell_exits_when_the_console_is_killed(session).await?;
    shell_shows_its_last_output_and_exit_code(session).await?;
    service_port_is_forwarded_until_stopped(session).await?;
    fix_shows_its_diff_first(session).await?;
    fix_changes_an_init_container(session).await?;
    filter_and_download_cover_the_whole_log(session).await?;
    log_of_a_manual_job_outlives_it(session).await?;
    usage_is_shown_against_limits(session).await?;
    session.cli("delete pod shell").map(drop)
}

async fn shell_runs_commands_and_exits_with_its_dialog(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/pods/shell?namespace=default").await?;
    browser.click("[data-action=shell]").await?;
    browser.sees(".xterm-rows", "/ #").await?;

    // The output exceeds the flow control window, and a 24-bit color needs an inline style.
    browser.press(&format!("seq 100000; printf '\\e[38;2;1;2;3m%s' $((6*7))x{ENTER}")).await?;
    browser.sees(".xterm-rows span[style*='rgb(1, 2, 3)']", "42x").await?;

    ensure!(shell_is_running(session));

    let hidden_pixels = "const { bottom, height } = document.querySelector('.shell').getBoundingClientRect();
        const border = (height - document.querySelector('.shell').clientHeight) / 2;
        return document.querySelector('.xterm-screen').getBoundingClientRect().bottom - (bottom - border)";
    let hidden_pixels = browser.run(hidden_pixels).await?;
    ensure!(hidden_pixels.as_f64().is_some_and(|pixels| pixels < 1.0), "{hidden_pixels}");

    let paste = "const clipboardData = new DataTransfer();
        clipboardData.setData('text/plain', 'exit\\n'.repeat(300000));
        document.querySelector('.xterm textarea').dispatchEvent(new ClipboardEvent('paste', { clipboardData }))";
    browser.run(paste).await?;
    browser.sees(ALERT, "Nothing was pasted").await?;

    // Neither Ctrl-C nor Ctrl-D would end this.
    browser.press(&format!("trap '' INT; echo $((6*8))x; sleep 1000{ENTER}")).await?;
    browser.sees(".xterm-rows", "48x").await?;
    browser.press(&format!("{SHIFT}{TAB}")).await?;
    browser.sees("[data-close]:focus", "Close").await?;
    browser.press(ENTER).await?;
    wait_until_the_shell_exits(session).await
}

async fn shell_exits_when_the_console_is_killed(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    let first_console = browser.client.current_url().await?;
    let mut console = ConsoleProcess::start(&session.cluster.dir().join("admin.kubeconfig"))?;
    browser.open(&console.next_link()?).await?;
    browser.open("/resources/pods/shell?namespace=default").await?;
    browser.click("[data-action=shell]").await?;
    browser.sees(".xterm-rows", "/ #").await?;
    ensure!(shell_is_running(session));

    console.child.kill()?;
    browser.sees(ALERT, "which ends the shell").await?;
    wait_until_the_shell_exits(session).await?;
    browser.open(first_console.as_str()).await
}

async fn shell_shows_its_last_output_and_exit_code(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/pods/shell?namespace=default").await?;
    browser.click("[data-action=shell]").await?;
    browser.sees(".xterm-rows", "/ #").await?;

    // The browser is still sending when the shell exits, and must not get a connection reset.
    let keep_sending = "const { send } = WebSocket.prototype;
        WebSocket.prototype.send = function (data) {
            for (let i = 0; data === '\"drawn\"' && i < 200; i++) send.call(this, '{}');
            send.call(this, data);
        }";
    browser.run(keep_sending).await?;
    browser.press(&format!("seq 5000; echo $((7*7))x; exit 3{ENTER}")).await?;
    browser.sees(ALERT, "The shell exited with code 3.").await?;
    browser.sees(".xterm-rows", "49x").await
}

fn shell_is_running(session: &Session) -> bool {
    session.cli("exec shell -- busybox pidof sh").is_ok()
}

async fn wait_until_the_shell_exits(session: &Session) -> anyhow::Result<()> {
    eventually("the shell exits", async || {
        ensure!(!shell_is_running(session));
        Ok(())
    })
    .await
}

async fn service_port_is_forwarded_until_stopped(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/services/web?namespace=default").await?;
    browser.click("[data-action=forward]").await?;
    browser.fill("[name=local_port]", &format!("18080{ENTER}")).await?;
    browser.sees("#forwards", "127.0.0.1:18080").await?;

    let greeting = host::output("curl", &["-fsS", "--noproxy", "*", "http://127.0.0.1:18080/"])?;
    ensure!(greeting.contains("web-"), "{greeting}");

    browser.click("[data-action=stop]").await?;
    browser.counts("#forwards p", "", 0).await?;
    ensure!(TcpStream::connect("127.0.0.1:18080").is_err());
    Ok(())
}

async fn fix_shows_its_diff_first(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    session.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: typo},
          spec: {selector: {app: wbe}, ports: [{port: 8080}]}}",
    )?;
    browser.open("/?namespace=default").await?;
    browser.sees("#attention .count", "2").await?;
    browser.fill("#attention [type=search]", "typo").await?;
    browser.counts(".finding", "", 1).await?;
    browser.sees(".group", "Network").await?;

    browser.open("/resources/services/typo?namespace=default").await?;
    browser.click(".finding [data-action=fix]").await?;
    browser.sees(".diff ins", "app: web").await?;
    ensure!(session.cli("get service typo -o yaml")?.contains("app: wbe"));

    browser.click(CONFIRM).await?;
    browser.sees("#main", "No problems found").await?;
    session.cli("delete service typo").map(drop)
}

async fn fix_changes_an_init_container(session: &Session) -> anyhow::Result<()> {
    session.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: init}, spec: {terminationGracePeriodSeconds: 0,
          initContainers: [{name: setup, image: 'ironclad/demo:0.1.1', imagePullPolicy: Never}],
          containers: [{name: main, image: 'ironclad/demo:0.1.0'}]}}",
    )?;

    let browser = &session.browser;
    browser.open("/resources/pods/init?namespace=default").await?;
    browser.click(".finding [data-action=fix]").await?;
    browser.sees(".diff del", "ironclad/demo:0.1.1").await?;
    session.cli("delete pod init").map(drop)
}

async fn filter_and_download_cover_the_whole_log(session: &Session) -> anyhow::Result<()> {
    let script = "echo needle >/proc/1/fd/1; seq 300 >/proc/1/fd/1";
    session.cluster.run_cli(&["exec", "shell", "--", "sh", "-c", script])?;

    let browser = &session.browser;
    browser.open("/resources/pods/shell?namespace=default&tab=logs").await?;
    browser.counts("#log > div", "", 200).await?;
    browser.click("[href*='lines=']").await?;
    browser.counts("#log > div", "", 301).await?;
    let line_in_view = "const { x, y, height } = document.querySelector('#log').getBoundingClientRect();
        return Number(document.elementFromPoint(x + 40, y + height / 2).closest('div').lastChild.data)";
    let line = browser.run(line_in_view).await?;
    ensure!(matches!(line.as_u64(), Some(99..=103)), "the view has moved to line {line}");

    // The pod's name has this letter too.
    browser.open("/resources/pods/shell?namespace=default&tab=logs&q=E").await?;
    browser.counts("#log > div", "", 1).await?;

    browser.run("URL.createObjectURL = (blob) => (blob.text().then((text) => (document.querySelector('#log').textContent = text)), 'data:,')").await?;
    browser.click("[data-download]").await?;
    browser.sees("#log", "Z 300").await
}

async fn log_of_a_manual_job_outlives_it(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/cronjobs.batch/report?namespace=default").await?;
    session.confirm("runnow", "Job report-manual-").await?;
    browser.sees("tr:has([href*=jobs])", "Completed").await?;

    let job = session.cli("get jobs -o name")?;
    session.cli(&format!("delete {}", job.trim()))?;
    browser.click(".tabs [href$=logs]").await?;
    browser.click("td [href*='pods/report-manual-']").await?;
    browser.sees(".kept-log #log", "last words").await
}

async fn usage_is_shown_against_limits(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/pods?namespace=default&q=shell").await?;
    browser.sees("td .meter[title='request 8 MiB · limit 64 MiB']:has(.bar)", "iB").await
}

/// Checks a chart that no page has shown yet.
pub(super) async fn chart_starts_with_the_history(session: &Session) -> anyhow::Result<()> {
    let cluster = &session.cluster;
    let request = UsageHistoryRequest { namespace: "default".to_owned(), ..Default::default() };

    let url = format!("https://{}", cluster.address());
    let scheduler = integration_tests::channel(&url, &cluster.dir().join("pki"), "scheduler")?;
    let denied = NodeClient::new(scheduler).usage_history(request.clone()).await;
    ensure!(denied.is_err_and(|status| status.code() == tonic::Code::PermissionDenied));

    eventually_within(SAMPLE_TIMEOUT, "the node has a sample of the pods", async || {
        let reply = NodeClient::new(cluster.channel()?).usage_history(request.clone()).await?;
        ensure!(reply.get_ref().points.iter().any(|point| point.memory_bytes > 0.0));
        Ok(())
    })
    .await?;

    session.browser.open("/resources/nodes/n1").await?;
    session.browser.sees(".chart.memory .point:not(:last-child)", "ago").await
}
