//! The pages of the common kinds, the timeline, creating objects, and finding them.

use anyhow::ensure;
use integration_tests::host;

use super::browser::{CONTROL, ENTER, ESCAPE};
use super::session::{ALERT, CONFIRM, PREVIEW, Session};

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    session.apply(include_str!("kinds.yaml"))?;

    pages_show_rules_and_users(session).await?;
    backups_and_certificates_are_listed(session).await?;
    object_is_created_after_a_dry_run(session).await?;
    change_is_undone_from_the_timeline(session).await?;
    namespace_is_undeleted(session).await?;
    palette_finds_objects(session).await?;
    menu_works_on_a_phone(session).await
}

async fn pages_show_rules_and_users(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    let deployment = "deployments.apps/checkout";
    let policy = "networkpolicies.networking.k8s.io/checkout";

    for (page, expected) in [
        (deployment, &["GET :http/ready", "http 8080/TCP", "scales it"][..]),
        ("services/checkout", &["Ingress checkout", "80/TCP", "Note: "]),
        ("configmaps/settings", &["Deployment checkout", "environment"]),
        ("persistentvolumeclaims/data", &["Deployment checkout", "2.0 GiB"]),
        ("ingresses.networking.k8s.io/checkout", &["/pay", "Service checkout:80", "Secret tls"]),
        (policy, &["Pods with app=cart in this namespace", "Nothing is allowed"]),
        ("horizontalpodautoscalers.autoscaling/checkout", &["1 to 4", "80% of the request"]),
    ] {
        browser.open(&format!("/resources/{page}?namespace=shop")).await?;
        for text in expected {
            browser.sees("#main", text).await?;
        }

        // Being scaled to zero is intended.
        if page.starts_with("services") {
            browser.counts(".finding", "scaled to zero", 0).await?;
        }
    }

    browser.open("/resources/serviceaccounts/viewer?namespace=team").await?;
    browser.sees(".card:has(td)", "ClusterRole view, in namespace team").await
}

async fn backups_and_certificates_are_listed(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    session.cli("backup create")?;
    browser.open("/backups").await?;
    browser.sees("td", "manual.tar.gz").await?;

    browser.open("/volumes").await?;
    browser.sees("tr:has(.name)", "2.0 GiB").await?;

    let encode = |file: &str| {
        let path = session.cluster.dir().join("pki").join(file);
        host::output("base64", &["-w0", &path.to_string_lossy()])
    };
    let key = encode("apiserver.key")?;
    session.apply(&format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: tls, namespace: shop}},
           type: kubernetes.io/tls, data: {{tls.crt: '{}', tls.key: '{key}'}}}}",
        encode("apiserver.crt")?
    ))?;

    browser.open("/certificates?namespace=shop").await?;
    browser.sees("tr:has(.name):has(.badge.healthy)", "kubernetes.default").await?;
    browser.sees("tr:has(.name)", "Ingress checkout").await?;
    browser.sees("tr:has(.badge.healthy)", "ca.crt").await?;
    ensure!(!browser.client.source().await?.contains(key.trim()));
    Ok(())
}

async fn object_is_created_after_a_dry_run(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.open("/resources/configmaps?namespace=shop").await?;
    browser.click("[data-action=create]").await?;

    session.preview_edit("\"example\"", "settings").await?;
    browser.sees(ALERT, "already exists").await?;

    // This goes through the editor's own handling of the keyboard.
    browser.run("document.querySelector('.editor').view.focus()").await?;
    browser.press(&format!("{CONTROL}a")).await?;
    browser.press("{apiVersion: v1, kind: ConfigMap, metadata: {name: typed}}").await?;
    browser.click(PREVIEW).await?;
    browser.sees(".diff ins", "namespace: shop").await?;
    ensure!(session.cli("get -n shop configmap typed").is_err());

    browser.click(CONFIRM).await?;
    browser.sees("td", "typed").await
}

async fn change_is_undone_from_the_timeline(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    let set_mode = |mode: &str| {
        session.apply(&format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: settings, namespace: shop}},
               data: {{mode: {mode}}}}}"
        ))
    };
    let mode = || session.cli("get -n shop configmap settings -o jsonpath={.data.mode}");

    browser.open("/timeline?namespace=shop").await?;
    browser.sees(".change", "Revision 1 of Deployment checkout").await?;
    set_mode("slow")?;
    browser.sees(".changed ins", "mode: slow").await?;
    browser.click(".changed [data-action=undo]").await?;
    browser.sees("#action ins", "mode: fast").await?;

    // A change after the preview is overwritten only on request.
    set_mode("slower")?;
    browser.click(CONFIRM).await?;
    browser.sees("#action", "a later change").await?;
    ensure!(mode()?.trim() == "slower");

    browser.click("[name=force]").await?;
    browser.click(CONFIRM).await?;
    browser.sees(".toast", "was reverted").await?;
    ensure!(mode()?.trim() == "fast");
    Ok(())
}

async fn namespace_is_undeleted(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    session.cli("delete namespace shop")?;
    browser.open("/resources/namespaces/shop").await?;
    browser.sees("#main", "Not found").await?;

    browser.click("[data-action=undelete]").await?;
    browser.sees("#action .chip", "deployment.apps/checkout").await?;
    browser.click(CONFIRM).await?;
    browser.sees(".toast", "shop is back").await?;
    session.cli("get -n shop configmap typed").map(drop)
}

async fn palette_finds_objects(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    browser.press(&format!("{CONTROL}k")).await?;
    browser.press("svc eckou").await?;
    browser.sees("#matches [aria-selected=true]", "Service in shop").await?;
    browser.counts("#matches a", "", 1).await?;

    browser.press(ENTER).await?;
    browser.sees(".page-header", "Service").await?;
    browser.press(ESCAPE).await
}

async fn menu_works_on_a_phone(session: &Session) -> anyhow::Result<()> {
    let browser = &session.browser;
    let (width, height) = browser.client.get_window_size().await?;
    browser.client.set_window_size(500, 900).await?;
    browser.counts("#navigation", "", 0).await?;

    browser.click("#menu").await?;
    browser.click("#navigation [href^='/timeline']").await?;
    browser.sees("h1", "Timeline").await?;
    browser.counts("#navigation", "", 0).await?;
    ensure!(browser.run("return document.body.scrollWidth <= innerWidth").await? == true);

    Ok(browser.client.set_window_size(width.try_into()?, height.try_into()?).await?)
}
