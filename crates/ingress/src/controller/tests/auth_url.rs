//! Which rule answers an `auth-url` that names a host of the cluster.

use client::Key;
use serde_json::json;

use super::{Api, HOST, compiler, ingress};

const LOGIN_HOST: &str = "sso.victim.test";

#[test]
fn auth_url_that_no_rule_names_is_reported() {
    for (url, host, path, is_reported) in [
        ("$host/auth/verify", HOST, "/auth/verify", false),
        ("$host/auth/verify", HOST, "/auth", true),
        ("$host/auth/verify", HOST, "/", true),
        ("$host/oauth2/auth", HOST, "/oauth2", false),
        ("$host/oauth2/auth", "", "/oauth2", false),
        ("sso.victim.test/verify", LOGIN_HOST, "/verify", false),
        ("sso.victim.test/verify", LOGIN_HOST, "/", true),
        ("sso.victim.test/", LOGIN_HOST, "/", true),
        ("example.com/verify", HOST, "/", false),
    ] {
        for uses_regex in ["true", "false"] {
            let mut api = Api::new();
            let annotations = json!({
                "nginx.ingress.kubernetes.io/auth-url": format!("https://{url}?rd=$request_uri"),
                "nginx.ingress.kubernetes.io/use-regex": uses_regex,
            });
            let private = json!({"metadata": {"annotations": annotations}, "spec": ingress(HOST, "/private")});
            api.put("Ingress", "victim", "private", private);
            api.put_spec("Ingress", "victim", ingress(host, path));

            let output = api.compile_at(&mut compiler("n1"), jiff::Timestamp::UNIX_EPOCH);
            let mut problems =
                output.builder.problems.of("Ingress", &Key::new("victim", "private"));
            let found = problems.any(|problem| problem.reason == "AccessControlInvalid");
            assert_eq!(found, is_reported, "{url} with {host}{path}");
        }
    }
}
