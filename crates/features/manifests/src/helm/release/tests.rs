//! Checks each field of k3s' `HelmChart` against what k3s passes to Helm.

use super::*;

/// Translates a chart, in a namespace with the Secrets `values`, `basic`, `tls` and `docker`.
fn release(spec: Value, overrides: Value) -> anyhow::Result<Release> {
    let config = Config {
        kubeconfig: "/admin.kubeconfig".into(),
        pki_dir: "/pki".into(),
        api_url: "https://127.0.0.1:6443".to_owned(),
        identity: "n1".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
    };

    let mut chart: HelmChart = serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "kube-system", "uid": "UID"}, "spec": spec,
    }))?;
    if chart.spec["chart"].is_null() {
        chart.spec["chart"] = "oci://example.com/web".into();
    }

    let secret = |name: &str, keys: &[&str]| {
        let data = keys.iter().map(|key| ((*key).to_owned(), format!("{name}/{key}").into_bytes()));
        (name.to_owned(), data.collect())
    };
    let spec = ChartSpec::parse(&chart.spec)?;
    let inputs = Inputs {
        certificates: spec.repo_ca_config_map.iter().map(|_| "more".to_owned()).collect(),
        spec,
        overrides: ChartSpec::parse(&overrides)?,
        secrets: BTreeMap::from([
            secret("values", &["a", "b"]),
            secret("basic", &["username", "password"]),
            secret("tls", &["tls.crt", "tls.key"]),
            secret("docker", &[".dockerconfigjson"]),
        ]),
        policy_uid: "POLICY".to_owned(),
    };
    Release::new(&config, &chart, &inputs)
}

/// Returns the arguments of `helm upgrade` that not every chart has, with files as `<CONTENTS>`.
fn arguments(release: &Release, last_apply: LastApply) -> String {
    let upgrade = release.upgrade_commands(last_apply).pop().unwrap();
    let mut line = upgrade[5..].join(" ");

    // A later file can name an earlier one.
    for (name, content) in release.files.iter().rev() {
        line = line.replace(name, &format!("<{}>", String::from_utf8_lossy(content)));
    }
    line.trim_end_matches("-- web oci://example.com/web").trim().to_owned()
}

#[test]
fn fields_become_the_flags_of_k3s() {
    let secrets = |references: Value| json!({"valuesSecrets": references});
    for (spec, expected) in [
        (json!({"version": "1.2", "timeout": "9m"}), "--version=1.2 --timeout=9m"),
        (json!({"version": "", "repo": "", "chartContent": "", "set": null}), ""),
        (json!({"helmVersion": "v3", "jobImage": "a", "bootstrap": true, "backOffLimit": 1}), ""),
        (json!({"podSecurityContext": {}, "securityContext": {}}), ""),
        (json!({"createNamespace": true}), "--create-namespace=true"),
        (json!({"takeOwnership": true}), "--take-ownership=true"),
        (json!({"chartContent": "dG\ndn"}), "-- web <tgg>"),
        (json!({"set": {"a": 1_000_000, "b": "12"}}), "--set=a=1000000 --set-string=b=12"),
        (json!({"set": {"a": "True", "b": "NULL"}}), "--set=a=True --set=b=NULL"),
        (json!({"set": {"a": r"1,2\,3\\,4"}}), r"--set-string=a=1\,2\,3\\\,4"),
        (json!({"set": {"a": "{1,2}"}}), r"--set-string=a={1\,2}"),
        (
            json!({"values": {"a": 1}, "valuesContent": "a: 2", "set": {"a": 3}}),
            r#"--values=<a: 2> --values=<{"a":1}> --set=a=3"#,
        ),
        (
            secrets(json!([{"name": "values", "keys": ["b", "a"]}])),
            "--values=<values/b> --values=<values/a>",
        ),
        (secrets(json!([{"name": "missing"}])), ""),
        (
            secrets(json!([{"name": "missing", "keys": ["a"], "ignoreUpdates": true}])),
            "--values=<>",
        ),
        (json!({"repoCA": "ca", "repoCAConfigMap": {"name": "a"}}), "--ca-file=<ca\nmore>"),
        (json!({"insecureSkipTLSVerify": true}), "--insecure-skip-tls-verify=true"),
        (json!({"plainHTTP": true}), "--plain-http=true"),
        (json!({"authPassCredentials": true}), "--pass-credentials=true"),
        (json!({"authSecret": {"name": "basic"}}), ""),
        (
            json!({"dockerRegistrySecret": {"name": "docker"}}),
            "--registry-config=<docker/.dockerconfigjson>",
        ),
    ] {
        let release = release(spec.clone(), Value::Null).unwrap();
        assert_eq!(arguments(&release, LastApply::Never), expected, "{spec}");
    }
}

#[test]
fn repository_gets_its_url_and_credentials() {
    let with_secret =
        |name| json!({"repo": "https://example.com", "chart": "a", "authSecret": {"name": name}});

    for (spec, expected) in [
        (with_secret("basic"), r#""password":"basic/password""#),
        (with_secret("tls"), r#""keyFile":"<tls/tls.key>""#),
        (json!({"chart": "stable/a"}), STABLE_REPOSITORY_URL),
    ] {
        let line = arguments(&release(spec, Value::Null).unwrap(), LastApply::Never);
        assert!(line.contains(expected) && line.ends_with("-- web source/a"), "{line}");
    }
}

#[test]
fn conflicts_are_forced_only_with_server_side_apply() {
    use LastApply::{ClientSide, Never, ServerSide};
    const FORCED: &str = "--force-conflicts=true";

    for (spec, last_apply, expected) in [
        (json!({}), Never, ""),
        (json!({}), ServerSide, FORCED),
        (json!({"forceConflicts": false}), ServerSide, ""),
        (json!({"forceConflicts": true, "serverSide": "auto"}), Never, FORCED),
        (json!({"forceConflicts": true}), ClientSide, ""),
        (json!({"forceConflicts": true, "serverSide": "false"}), ServerSide, "--server-side=false"),
        (json!({"serverSide": "true"}), ClientSide, "--server-side=true --force-conflicts=true"),
    ] {
        let release = release(spec.clone(), Value::Null).unwrap();
        assert_eq!(arguments(&release, last_apply), expected, "{spec} {last_apply:?}");
    }
}

#[test]
fn helm_chart_config_overrides_the_chart() {
    let spec = json!({
        "valuesContent": "a", "forceConflicts": true, "serverSide": "false",
        "targetNamespace": "shop", "driver": "configmap", "failurePolicy": "retry",
    });
    let overrides = json!({
        "valuesContent": "b", "forceConflicts": false, "serverSide": "true", "failurePolicy": "abort",
    });
    let release = release(spec, overrides).unwrap();

    let expected = "--values=<a> --values=<b> --server-side=true";
    assert_eq!(arguments(&release, LastApply::ServerSide), expected);
    assert_eq!((release.namespace.as_str(), release.driver), ("shop", Storage::ConfigMap));
    assert!(release.is_aborted_on_failure);
}

#[test]
fn invalid_spec_is_rejected() {
    for (spec, expected) in [
        (json!({"helmVersion": "v2"}), "helmVersion"),
        (json!({"driver": "sql"}), "sql"),
        (json!({"valuesSecrets": [{"name": "missing", "keys": ["a"]}]}), "is missing"),
        (json!({"valuesSecrets": [{"name": "values", "keys": ["c"]}]}), "no key c"),
        (json!({"typo": true}), "spec.typo"),
    ] {
        let error = release(spec, Value::Null).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
