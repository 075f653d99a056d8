//! Uses the console in a browser, against a real cluster.

use anyhow::ensure;
use client::{Key, Subresource};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, host};
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::{Value, json};

use super::browser::{CONTROL, ENTER, ESCAPE};
use super::session::{ALERT, CONFIRM, MARKUP, Session};
use super::{ConsoleProcess, kinds, running_pods};

const DEPLOYMENT: &str = "/resources/deployments.apps/web?namespace=default";
const CONFIG_MAP: &str = "/resources/configmaps/hostile?namespace=default";
const MAP: &str = "/map?namespace=default";

pub(super) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend((!host::command_succeeds("chromedriver", &["--version"])).then_some("Chromium"));
    let has_terminal = repo_path("crates/tools/console/assets/vendor/terminal.js").exists();
    missing.extend((!has_terminal).then_some("the files of deploy/console/build.sh"));
    missing.extend((!host::command_succeeds("restic", &["version"])).then_some("restic"));
    missing
        .extend((!host::command_succeeds("/bin/busybox", &["true"])).then_some("busybox-static"));

    let mut trials = host::trials_unless_missing(
        &missing,
        vec![
            ("root_node_console_shows_and_operates_workloads", workloads),
            ("root_node_console_rolls_back_and_restores_an_app", || {
                host::block_on(super::apps::run())
            }),
            ("root_console_lists_edits_and_protects_objects", objects),
        ],
    );

    missing.extend((!std::path::Path::new("/usr/bin/pebble").exists()).then_some("pebble"));
    missing.extend((!crate::cluster::backup::rclone().exists()).then_some("rclone"));
    let name = "root_node_console_fails_over_and_shows_a_bucket_and_acme";
    trials.push(host::trial_unless_missing(&missing, name, || host::block_on(super::hosts::run())));
    trials
}

fn workloads() -> anyhow::Result<()> {
    host::block_on(async {
        let session = Session::start(Cluster::with_node()?).await?;

        map_follows_a_rollout(&session).await?;
        overview_shows_usage_and_root_causes(&session).await?;
        running_pods::run(&session).await?;
        running_pods::chart_starts_with_the_history(&session).await?;
        pages_fit_a_laptop_and_a_phone(&session).await?;
        logs_follow_all_pods(&session).await?;
        workload_is_restarted_and_rolled_back(&session).await?;
        node_is_cordoned_and_drained(&session).await?;
        session.browser.check_faults().await
    })
}

fn objects() -> anyhow::Result<()> {
    host::block_on(async {
        let session = Session::start(Cluster::new()?).await?;

        new_crd_is_listed(&session).await?;
        lists_filter_and_page(&session).await?;
        markup_is_shown_as_text(&session).await?;
        secret_is_hidden_until_requested(&session).await?;
        edit_is_a_dry_run_until_saved(&session).await?;
        keyboard_navigates(&session).await?;
        kinds::run(&session).await?;
        tabs_survive_an_api_server_restart(&session).await?;
        delete_needs_confirmation(&session).await?;
        create_checks_objects_that_need_each_other(&session).await?;
        namespace_user_has_only_their_own_access(&session).await?;
        session.browser.check_faults().await
    })
}

async fn map_follows_a_rollout(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open(MAP).await?;

    session.apply(include_str!("workloads.yaml"))?;
    browser.counts(".box.healthy", "web", 3).await?;
    browser.sees(".pod.failing", "hostile").await?;

    // Ingress, Service, Deployment and pod group form a chain, and three pods link to the node.
    browser.counts("#edges path", "", 6).await?;

    session.cli("rollout restart deploy/web")?;
    browser.counts(".pod-group", "Revision 1", 0).await?;
    browser.sees(".pod-group.healthy", "Revision 2").await
}

async fn overview_shows_usage_and_root_causes(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/").await?;
    browser.sees(".row:has(.badge.healthy)", "Scheduler").await?;
    browser.sees(".row:has(.badge.healthy):has(.gauge)", "n1").await?;
    browser.counts(".plot", "now", 2).await?;

    browser.open("/resources/pods/hostile?namespace=default").await?;
    session.sees_escaped_markup(".finding .evidence").await?;
    browser.click(".tabs [href$=logs]").await?;
    session.sees_escaped_markup("#log").await
}

async fn pages_fit_a_laptop_and_a_phone(session: &Session) -> anyhow::Result<()> {
    let tab = |name: &str| format!("{DEPLOYMENT}&tab={name}");
    for (name, url, loaded) in [
        ("overview", "/", ".finding"),
        ("map", MAP, ".pod"),
        ("timeline", "/timeline?namespace=default", ".change"),
        ("volumes", "/volumes", ".card"),
        ("resources", "/resources", ".card"),
        ("pods", "/resources/pods", "td"),
        ("events", "/resources/events", "td"),
        ("node", "/resources/nodes/n1", ".plot"),
        ("service", "/resources/services/web?namespace=default", "td"),
        ("workload", DEPLOYMENT, ".plot"),
        ("workload-events", &tab("events"), ".event"),
        ("workload-logs", &tab("logs"), "#log"),
        ("workload-yaml", &tab("yaml"), ".yaml"),
    ] {
        session.browser.open(url).await?;
        session.browser.sees(loaded, "").await?;
        session.browser.check_layout(name).await?;
    }
    Ok(())
}

async fn logs_follow_all_pods(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open(&format!("{DEPLOYMENT}&tab=logs")).await?;
    browser.counts("#log > div", "listening on port", 2).await?;

    browser.click("[data-action=scale]").await?;
    browser.sees("[name=replicas]:focus", "").await?;
    browser.press(&format!("3{ENTER}")).await?;
    browser.counts("#log > div", "listening on port", 3).await?;

    // The streams resume without repeating lines, even if they ended without an error.
    session.cli("down")?;
    browser.counts("#log > .degraded", "", 3).await?;
    session.cluster.up()?;
    session.cli("scale deploy/web --replicas 4")?;
    browser.sees(".title .badge.healthy", "4/4").await?;
    session.cli("exec deploy/web -- /demo write /proc/1/fd/1 resumed\n")?;
    browser.sees("#log", "resumed").await?;
    browser.counts("#log > div", "listening on port", 4).await?;

    browser.click(".tabs [href$=events]").await?;
    browser.sees(".event", "ScalingReplicaSet").await
}

async fn workload_is_restarted_and_rolled_back(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.click(".tabs [href$=yaml]").await?;

    // Nothing shows that the previous revision has worked, so the user must choose it.
    session.cli("rollout status deploy/web --timeout 120s")?;
    browser.click("[data-action=rollback]").await?;
    browser.click("[name=revision][value='1']:not(:checked)").await?;
    browser.click(CONFIRM).await?;
    browser.sees(".toast", "rolling back to revision 1").await?;
    browser.sees(".yaml", "revision: \"3\"").await?;
    browser.counts(".yaml", "restartedAt", 0).await?;

    // Chromium cancels requests when a starting pod adds a network interface.
    session.cli("rollout status deploy/web --timeout 120s")?;
    session.confirm("restart", "is restarting").await?;
    browser.sees(".yaml", "restartedAt").await?;
    session.cli("rollout status deploy/web --timeout 120s").map(drop)
}

async fn node_is_cordoned_and_drained(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/nodes/n1").await?;

    session.confirm("cordon", "n1 cordoned").await?;
    browser.sees(".title .badge", "Cordoned").await?;
    session.confirm("uncordon", "n1 uncordoned").await?;

    session.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: bare},
          spec: {nodeName: n1, terminationGracePeriodSeconds: 0,
                 containers: [{name: c, image: 'ironclad/demo:0.1.0'}]}}",
    )?;
    session.cli("wait --for=condition=Ready pod/bare --timeout 120s")?;
    browser.click("[data-action=drain]").await?;
    browser.sees(".plan", "becomes Pending").await?;
    browser.sees(".plan", "has no controller").await?;
    ensure!(!session.cli("get node n1")?.contains("SchedulingDisabled"));

    browser.click("[name=force]").await?;
    browser.counts(".plan", "has no controller", 0).await?;
    session.apply(
        "{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: strict},
          spec: {maxUnavailable: 0, selector: {matchLabels: {app: web}}}}",
    )?;
    browser.click(CONFIRM).await?;
    browser.sees(".plan", "cannot evict pod default/web-").await?;
    browser.sees(".plan", "strict").await?;
    session.cli("delete pdb strict")?;
    browser.sees(".toast", "n1 drained").await?;

    browser.open(MAP).await?;
    browser.counts(".box.failing", "web", 3).await?;
    browser.open(DEPLOYMENT).await?;
    browser.sees(".title .badge.failing", "0/4").await
}

async fn new_crd_is_listed(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources?q=widget").await?;

    session.apply(include_str!("objects.yaml"))?;
    browser.click("#main [href='/resources/widgets.example.com']").await?;
    browser.sees(".empty", "No Widgets").await?;

    session.apply("{apiVersion: example.com/v1, kind: Widget, metadata: {name: a}, size: huge}")?;
    browser.sees("td", "huge").await?;
    session.sees_escaped_markup("th").await
}

async fn lists_filter_and_page(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/pods?namespace=team").await?;
    browser.sees("nav", "1–100 of 105").await?;
    browser.click("[rel=next]").await?;
    browser.counts("tbody tr", "", 5).await?;
    browser.client.back().await?;
    browser.counts("tbody tr", "", 100).await?;

    browser.open("/resources/configmaps").await?;
    browser.fill("[data-parameter=labels]", "tier in (").await?;
    browser.sees(".empty", "Invalid label selector").await?;
    browser.press("test)").await?;
    browser.counts("tbody tr", "", 1).await?;

    browser.open(browser.client.current_url().await?.as_str()).await?;
    browser.counts("tbody tr", "", 1).await
}

async fn markup_is_shown_as_text(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    for url in [
        CONFIG_MAP,
        &format!("{CONFIG_MAP}&tab=yaml"),
        &format!("{CONFIG_MAP}&tab=events"),
        &format!("/?namespace={MARKUP}"),
        "/resources/events?namespace=default",
        "/resources/roles.rbac.authorization.k8s.io?namespace=default",
    ] {
        browser.open(url).await?;
        session.sees_escaped_markup("#main").await?;
    }

    browser.click("td .name").await?;
    session.confirm("delete", "is being deleted").await?;
    session.sees_escaped_markup(".toast").await
}

async fn secret_is_hidden_until_requested(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    let ensure_hidden = async || {
        let source = browser.client.source().await?;
        ensure!(!source.contains("hunter2") && !source.contains("aHVudGVy"), "{source}");
        Ok(())
    };

    for tab in ["yaml", ""] {
        browser.open(&format!("/resources/secrets/database?namespace=default&tab={tab}")).await?;
        browser.sees("#main", "last-applied-configuration").await?;
        ensure_hidden().await?;
    }

    browser.click("[data-action=reveal]").await?;
    browser.sees("#action", "hunter2").await?;
    browser.press(ESCAPE).await?;
    ensure_hidden().await?;

    browser.click("[data-action=edit]").await?;
    browser.sees("#action", "shows all values").await?;
    ensure_hidden().await?;
    browser.click("#action [value=edit]").await?;
    session.preview_edit("password: hunter2", "password: hunter3").await?;
    browser.sees(".diff ins", "password: hunter3").await?;
    browser.click(CONFIRM).await?;
    browser.sees(".toast", "database saved").await?;
    ensure!(
        session.cli("get secret database -o jsonpath={.data.password}")?.trim() == "aHVudGVyMw=="
    );

    // Both values start alike in base64.
    browser.click(".tabs [href$=history]").await?;
    browser.sees(".diff ins", "(hidden, changed)").await?;
    ensure_hidden().await
}

async fn edit_is_a_dry_run_until_saved(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    let color = || session.cli("get configmap hostile -o jsonpath={.data.color}");
    browser.open(CONFIG_MAP).await?;
    browser.click("[data-action=edit]").await?;

    session.preview_edit("\ndata:", "\ndate:").await?;
    browser.sees(ALERT, "unknown field").await?;
    session.preview_edit("\ndate:", "\ndata:").await?;
    browser.sees("#action", "no changes").await?;

    browser.click("#action [value=edit]").await?;
    session.preview_edit("color: red", "color: blue").await?;
    browser.sees(".diff ins", "color: blue").await?;
    session.sees_escaped_markup(".diff").await?;
    ensure!(color()?.trim() == "red");

    browser.click(CONFIRM).await?;
    browser.sees(".toast", "hostile saved").await?;
    ensure!(color()?.trim() == "blue");

    // A concurrent change is not overwritten.
    browser.click("[data-action=edit]").await?;
    session.preview_edit("color: blue", "color: green").await?;
    browser.sees(".diff", "green").await?;
    session.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: hostile}, data: {a: b}}")?;
    browser.click(CONFIRM).await?;
    browser.sees("#action .banner", "changed after you opened").await?;
    ensure!(color()?.trim() == "blue");

    browser.click(CONFIRM).await?;
    browser.counts("#action", "", 0).await?;
    ensure!(
        session.cli("get configmap hostile -o jsonpath={.data.a}{.data.color}")?.trim() == "bgreen"
    );

    browser.click("[data-action=edit]").await?;
    session.preview_edit("color: green", "color: black").await?;
    browser.click("#action [data-close]").await?;
    browser.client.dismiss_alert().await?;

    // WebDriver cannot release a key while a prompt is open, so a script dismisses these.
    browser.run("window.prompts = 0; window.ask = confirm; confirm = () => !++prompts").await?;
    browser.press(&ESCAPE.repeat(3)).await?;
    ensure!(browser.run("confirm = ask; return prompts").await? == 3);

    browser.sees(".diff ins", "black").await?;
    browser.click("#action [data-close]").await?;
    Ok(browser.client.accept_alert().await?)
}

async fn create_checks_objects_that_need_each_other(session: &Session) -> anyhow::Result<()> {
    const MANIFEST: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: fresh}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: app, namespace: fresh}}
---
{apiVersion: v1, kind: Pod, metadata: {name: app, namespace: fresh},
 spec: {serviceAccountName: app, containers: [{name: c, imgae: a}]}}";

    let browser = &session.browser;
    browser.open("/?namespace=fresh").await?;
    browser.sees("h1", "Namespace not found").await?;
    browser.open("/timeline?namespace=fresh").await?;
    browser.sees("#main .banner", "The cluster has no namespace fresh").await?;

    browser.open("/").await?;
    browser.click("[data-action=create]").await?;
    session.preview_edit("apiVersion", &format!("{MANIFEST}\n---\napiVersion")).await?;
    browser.sees(ALERT, "Pod app at line").await?;
    ensure!(session.cli("get namespace fresh").is_err());

    const DUPLICATE: &str =
        "image: a}]}}\n---\n{apiVersion: v1, kind: Namespace, metadata: {name: fresh}}";
    session.preview_edit("imgae: a}]}}", DUPLICATE).await?;
    browser.sees(ALERT, "Namespace fresh is at line 1 and at line 7").await?;

    session.preview_edit(DUPLICATE, "image: a}]}}").await?;
    browser.sees("#action", "The dry run succeeded").await?;
    browser.click(CONFIRM).await?;
    browser.sees(".toast", "ServiceAccount app, Pod app").await?;

    session.apply(
        "{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: auto},
          spec: {maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: example}}}",
    )?;
    browser.open("/resources/deployments.apps/example?namespace=default").await?;
    browser.click("[data-action=scale]").await?;
    browser.sees("#action .banner", "HorizontalPodAutoscaler auto").await?;
    session.cli("delete namespace/fresh deployment/example hpa/auto --wait=false").map(drop)
}

async fn keyboard_navigates(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/").await?;

    browser.press(&format!("ndefault{ENTER}")).await?;
    browser.sees("#breadcrumbs", "default").await?;
    browser.press(&format!("{CONTROL}k")).await?;
    browser.press(&format!("cm{ENTER}")).await?;
    browser.counts("tbody tr", "", 2).await?;

    browser.press("/root").await?;
    browser.counts("tbody tr", "", 1).await?;
    browser.press(&format!("{ESCAPE}j{ENTER}")).await?;
    browser.sees(".title", "kube-root-ca.crt").await?;

    browser.press("3t?").await?;
    browser.sees("[data-theme=dark] .yaml", "kind: ConfigMap").await?;
    browser.sees("#help", "Keyboard shortcuts").await
}

async fn tabs_survive_an_api_server_restart(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/namespaces").await?;
    let url = browser.client.current_url().await?;

    // That is more tabs than a browser has HTTP connections to one origin.
    for _ in 0..6 {
        let tab = browser.client.new_window(true).await?;
        browser.client.switch_to_window(tab.handle).await?;
        browser.open(url.as_str()).await?;
    }

    session.cluster.kill()?;
    browser.sees("#outage", "Reconnecting").await?;
    browser.sees("td", "kube-system").await?;

    session.cluster.up()?;
    session.apply("{apiVersion: v1, kind: Namespace, metadata: {name: later}}")?;
    for tab in browser.client.windows().await? {
        browser.client.switch_to_window(tab).await?;
        browser.sees("td", "later").await?;
        browser.sees("#live", "Live").await?;
    }
    Ok(())
}

async fn delete_needs_confirmation(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/namespaces/later").await?;
    browser.click("[data-action=delete]").await?;
    browser.fill("[name=typed_name]", &format!("late{ENTER}")).await?;
    browser.sees(ALERT, "exact name").await?;
    ensure!(session.cli("get namespace later")?.contains("Active"));

    browser.press(&format!("r{ENTER}")).await?;
    browser.sees("#main", "Not found").await?;

    // The confirmation does not apply to a replacement.
    browser.open(CONFIG_MAP).await?;
    browser.click("[data-action=delete]").await?;
    browser.sees("#action :focus", "Cancel").await?;
    session.cli("delete configmap hostile")?;
    session.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: hostile}}")?;
    browser.click(CONFIRM).await?;
    browser.sees(ALERT, "recreated").await
}

async fn namespace_user_has_only_their_own_access(session: &Session) -> anyhow::Result<()> {
    let Session { browser, cluster, .. } = session;
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let viewer = Key::new("team", "viewer");
    let reply: Value = cluster
        .client()?
        .post::<ServiceAccount, _, _>(&viewer, Subresource::Token, &request)
        .await?;

    let kubeconfig = tempfile::NamedTempFile::new()?;
    let content = json!({
        "current-context": "a",
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a", "namespace": "team"}}],
        "users": [{"name": "a", "user": {"token": reply["status"]["token"]}}],
        "clusters": [{"name": "a", "cluster": {
            "server": format!("https://{}", cluster.address()),
            "certificate-authority": cluster.dir().join("pki/ca.crt"),
        }}],
    });
    std::fs::write(&kubeconfig, content.to_string())?;

    let mut console = ConsoleProcess::start(kubeconfig.path())?;
    browser.open(&console.next_link()?).await?;
    browser.sees("#navigation", "viewer (ServiceAccount in team)").await?;
    browser.sees(".tile", "of 105").await?;
    browser.sees(".finding", "many").await?;
    browser.sees("#live", "Live").await?;

    browser.press("m").await?;
    browser.click(".workload > .box[href*=deployments]").await?;
    browser.sees("[data-action=delete]:disabled[title*='may not delete']", "").await?;
    browser.counts(".page-header [data-action]:enabled", "", 0).await?;

    session.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: uploads, namespace: team},
          spec: {volumeName: hidden, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}",
    )?;
    browser.open("/backups").await?;
    browser.sees("tr:has(.name)", "uploads").await?;

    browser.open("/resources/secrets").await?;
    browser.sees("#main", "No access").await?;

    drop(console);
    browser.sees("#disconnected", "ironclad ui").await
}
