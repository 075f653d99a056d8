//! Authorization over REST and gRPC: the authorizer chain with webhooks, the Node authorizer, and
//! names that must not be trusted.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use integration_tests::apiservers::ApiServers;
use serde_json::{Value, json};
use testkit::wait::eventually;

use crate::api::auth_backend::{Backend, start_with, wait_for_log, write_file};
use crate::api::frontends::{Call, Caller, Frontend};

const AUTHORIZATION: &str = "authorization.k8s.io/v1";
const CONFIG_MAPS: &str = "v1/configmaps";

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

async fn create(admin: &Caller, resource: &str, namespace: &str, object: Value) -> Value {
    admin.send(Frontend::Rest, &Call::create(resource, namespace, &object)).await.ok()
}

/// Waits until a call has this status code. The Node authorizer reads from the watch cache.
async fn wait_for_code(caller: &Caller, call: &Call, code: u16) {
    let has_code = async || {
        let reply = caller.send(Frontend::Rest, call).await;
        anyhow::ensure!(reply.code == code, "{reply:?}");
        Ok(())
    };
    eventually("the call has the expected status", has_code).await.unwrap();
}

/// Starts a webhook that decides by the name of the object.
async fn start_webhook(servers: &ApiServers) -> Backend {
    Backend::start(servers, |request| {
        match request.body["spec"]["resourceAttributes"]["name"].as_str().unwrap_or_default() {
            "allow" => json!({"status": {"allowed": true, "reason": "on call"}}),
            "deny" => json!({"status": {"denied": true, "reason": "change freeze"}}),
            "both" => json!({"status": {"allowed": true, "denied": true}}),
            "fail" => Value::Null,
            _ => json!({"status": {"allowed": false}}),
        }
    })
    .await
}

/// Returns an authorizer that sends the requests for ConfigMaps to the webhook.
fn webhook_authorizer(kubeconfig: &str, version: &str, failure_policy: &str) -> Value {
    json!({"type": "Webhook", "name": "policy", "webhook": {
        "timeout": "10s", "failurePolicy": failure_policy, "subjectAccessReviewVersion": version,
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig},
        "matchConditionSubjectAccessReviewVersion": "v1",
        "matchConditions": [
            {"expression": "has(request.resourceAttributes)"},
            {"expression": "request.resourceAttributes.resource == 'configmaps'"},
        ],
    }})
}

/// Writes a chain of `first` and RBAC, and returns the setting that names the file.
fn write_chain(servers: &ApiServers, first: &Value) -> String {
    let config = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [first, {"type": "RBAC", "name": "rbac"}],
    });
    format!("authorization.config_file={}", write_file(servers, "authz.yaml", &config.to_string()))
}

/// Starts an API server whose webhook precedes RBAC, which lets `ann` read ConfigMaps.
async fn start_chain(version: &str, failure_policy: &str) -> (ApiServers, Backend, Caller) {
    let mut servers = ApiServers::prepare(1).unwrap();
    let webhook = start_webhook(&servers).await;
    let kubeconfig = webhook.write_kubeconfig(&servers, "authorize");
    let setting = write_chain(&servers, &webhook_authorizer(&kubeconfig, version, failure_policy));
    start_with(&mut servers, &[&setting]).await;

    let admin = Caller::admin(&servers).await;
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "list"]}]);
    admin.grant(json!({"kind": "User", "name": "ann"}), rules).await;
    for name in ["allow", "deny", "both", "fail", "other"] {
        create(&admin, CONFIG_MAPS, "default", named(name)).await;
    }

    (servers, webhook, admin)
}

#[tokio::test]
async fn first_authorizer_with_an_opinion_decides() {
    let (_servers, webhook, admin) = start_chain("v1", "Deny").await;
    let ann = admin.impersonate("ann", &[]);
    let bob = admin.impersonate("bob", &[]);

    for frontend in Frontend::ALL {
        for (caller, name, code, message) in [
            (&bob, "allow", 200, ""),
            (&bob, "other", 403, "cannot get resource"),
            (&ann, "other", 200, ""),
            (&ann, "deny", 403, "in the namespace \"default\": change freeze"),
            (&ann, "both", 500, "both allow and deny"),
            (&ann, "fail", 500, "authorization webhook \"policy\" failed"),
            (&admin, "deny", 200, ""),
        ] {
            let reply = caller.send(frontend, &Call::get(CONFIG_MAPS, "default", name)).await;
            assert_eq!(reply.code, code, "{frontend:?} {name}: {}", reply.body);
            assert!(reply.message().contains(message), "{frontend:?} {name}: {}", reply.body);
        }

        // The match conditions keep this from the webhook.
        assert_eq!(
            bob.send(frontend, &Call::get("v1/secrets", "default", "allow")).await.code,
            403
        );
        ann.send(frontend, &Call::list(CONFIG_MAPS, "").with_labels("a=b")).await.ok();
    }

    // Both front ends send the same reviews, so only the failure was sent again.
    let reviews = webhook.received("/authorize");
    assert_eq!(reviews.len(), 8, "{reviews:?}");
    let labels = json!({"requirements": [{"key": "a", "operator": "In", "values": ["b"]}]});
    let expected = json!({
        "user": "ann", "groups": ["system:authenticated"],
        "resourceAttributes": {
            "verb": "list", "version": "v1", "resource": "configmaps", "labelSelector": labels,
        },
    });
    assert_eq!(reviews[6]["spec"], expected);
}

#[tokio::test]
async fn failed_webhook_may_defer_to_rbac_and_the_chain_reloads() {
    let (servers, webhook, admin) = start_chain("v1beta1", "NoOpinion").await;
    let bob = admin.impersonate("bob", &[]);
    let call = Call::get(CONFIG_MAPS, "default", "fail");

    for frontend in Frontend::ALL {
        admin.impersonate("ann", &[]).send(frontend, &call).await.ok();
        assert_eq!(bob.send(frontend, &call).await.code, 500);
    }

    let review = webhook.received("/authorize").remove(0);
    assert_eq!(review["apiVersion"], "authorization.k8s.io/v1beta1");
    assert_eq!(review["spec"]["group"], json!(["system:authenticated"]));

    write_chain(&servers, &json!({"type": "AlwaysAllow", "name": "all"}));
    wait_for_code(&bob, &call, 200).await;

    write_chain(&servers, &json!({"type": "ABAC", "name": "abac"}));
    wait_for_log(&servers, "authz.yaml:1: authorizers[0].type").await;
    bob.send(Frontend::Grpc, &call).await.ok();

    write_chain(&servers, &json!({"type": "AlwaysDeny", "name": "none"}));
    wait_for_code(&bob, &call, 403).await;
    assert!(bob.send(Frontend::Grpc, &call).await.message().ends_with("Everything is forbidden."));
}

/// Creates a ValidatingAdmissionPolicy for the creation of Secrets.
async fn add_secret_policy(admin: &Caller, variables: Value, validation: Value) {
    let group = "admissionregistration.k8s.io/v1";
    let rule = json!({
        "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["CREATE"],
    });

    let mut policy = named("secrets");
    policy["spec"] =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    policy["spec"]["variables"] = variables;
    create(admin, &format!("{group}/validatingadmissionpolicies"), "", policy).await;

    let mut binding = named("secrets");
    binding["spec"] = json!({"policyName": "secrets", "validationActions": ["Deny"]});
    create(admin, &format!("{group}/validatingadmissionpolicybindings"), "", binding).await;
}

#[tokio::test]
async fn reviews_and_admission_policies_follow_the_chain() {
    let (_servers, _webhook, admin) = start_chain("v1", "Deny").await;
    let ann = admin.impersonate("ann", &[]);

    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}]);
    admin.grant(json!({"kind": "User", "name": "ann"}), rules).await;

    // The second check is reached only after the webhook has decided the first.
    let check = "authorizer.group('').resource('configmaps').name";
    let validation = json!({
        "expression": format!(
            "{check}('allow').check('delete').allowed() && {check}(object.type).check('get').allowed()"
        ),
        "messageExpression": "string(variables.reason)",
    });
    let decision = format!("{check}(object.type).check('get')");
    let reason = format!("{decision}.errored() ? 'errored' : {decision}.reason()");
    add_secret_policy(&admin, json!([{"name": "reason", "expression": reason}]), validation).await;

    for frontend in Frontend::ALL {
        for (name, expected) in [
            ("allow", json!({"allowed": true, "reason": "on call"})),
            ("deny", json!({"allowed": false, "denied": true, "reason": "change freeze"})),
        ] {
            let attributes = json!({"verb": "get", "resource": "configmaps", "name": name});
            let own = json!({"spec": {"resourceAttributes": attributes}});
            let call = Call::create(&format!("{AUTHORIZATION}/selfsubjectaccessreviews"), "", &own);
            assert_eq!(ann.send(frontend, &call).await.ok()["status"], expected);

            let other = json!({"spec": {"user": "ann", "resourceAttributes": attributes}});
            let call = Call::create(&format!("{AUTHORIZATION}/subjectaccessreviews"), "", &other);
            assert_eq!(admin.send(frontend, &call).await.ok()["status"], expected);
        }

        let review = json!({"spec": {"namespace": "default"}});
        let call = Call::create(&format!("{AUTHORIZATION}/selfsubjectrulesreviews"), "", &review);
        let status = ann.send(frontend, &call).await.ok()["status"].take();
        assert_eq!(status["incomplete"], true);
        assert!(status["resourceRules"].to_string().contains("configmaps"), "{status}");

        for (name, code, message) in
            [("other", 200, ""), ("deny", 422, "freeze"), ("fail", 422, "errored")]
        {
            let secret = json!({"metadata": {"generateName": "a"}, "type": name});
            let reply = ann.send(frontend, &Call::create("v1/secrets", "default", &secret)).await;
            assert_eq!(reply.code, code, "{frontend:?} {name}: {}", reply.body);
            assert!(reply.message().ends_with(message), "{frontend:?} {name}: {}", reply.body);
        }
    }
}

#[tokio::test]
async fn api_server_names_give_no_privileges() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    add_secret_policy(&admin, json!([]), json!({"expression": "false"})).await;

    for frontend in Frontend::ALL {
        let lookalike = admin.impersonate("system:apiserver", &["system:masters"]);
        let reply =
            lookalike.send(frontend, &Call::create("v1/secrets", "default", &named("a"))).await;
        assert_eq!(reply.code, 422, "{frontend:?}: {}", reply.body);

        // Node agents would let this certificate run commands in any pod.
        let subject = auth::pki::Subject::client("kube-apiserver", None);
        let request = auth::csr::generate_csr(&subject).unwrap().request;
        let csr = json!({"metadata": {"name": "a"}, "spec": {
            "request": BASE64_STANDARD.encode(request), "usages": ["client auth"],
            "signerName": "kubernetes.io/kube-apiserver-client",
        }});
        let call = Call::create("certificates.k8s.io/v1/certificatesigningrequests", "", &csr);
        assert_eq!(admin.send(frontend, &call).await.code, 403, "{frontend:?}");
    }
}

fn pod_on(node: &str, name: &str, account: &str) -> Value {
    json!({
        "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"nodeName": node, "serviceAccountName": account, "containers": [{"name": "c", "image": "i"}]},
    })
}

#[tokio::test]
async fn node_reads_only_its_own_volumes_and_service_accounts() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    let volumes = "v1/persistentvolumes";
    let accounts = "v1/serviceaccounts";

    for name in ["n1", "n2"] {
        let volume = json!({
            "metadata": {"name": name, "labels": {"ironclad.io/node": name}, "finalizers": ["a.io/b"]},
            "spec": {"capacity": {"storage": "1"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}},
        });
        create(&admin, volumes, "", volume).await;
        admin.send(Frontend::Rest, &Call::delete(volumes, "", name)).await.ok();
        create(&admin, accounts, "default", named(name)).await;
        create(&admin, "v1/pods", "default", pod_on(name, name, name)).await;
    }

    let node = admin.impersonate("system:node:n1", &["system:nodes"]);
    wait_for_code(&node, &Call::get(accounts, "default", "n1"), 200).await;
    let list = |labels| Call::list(volumes, "").with_labels(labels);
    let patch = |name, patch| Call::merge_patch(volumes, "", name, &patch);
    let release = json!({"metadata": {"finalizers": ["kubernetes.io/pv-protection"]}});

    for frontend in Frontend::ALL {
        for (call, code) in [
            (Call::get(accounts, "default", "n1"), 200),
            (Call::get(accounts, "default", "n2"), 403),
            (Call::list(accounts, "default"), 403),
            (list(""), 403),
            (list("ironclad.io/node"), 403),
            (list("ironclad.io/node=n2"), 403),
            (list("ironclad.io/node in (n1,n2)"), 403),
            (Call::watch(volumes, ""), 403),
            (Call::get(volumes, "", "n2"), 403),
            (patch("n2", release.clone()), 403),
            (patch("n1", json!({"spec": {"storageClassName": "other"}})), 403),
            (patch("n1", release.clone()), 200),
            (Call::list("resource.k8s.io/v1/resourceslices", ""), 403),
        ] {
            let reply = node.send(frontend, &call).await;
            assert_eq!(reply.code, code, "{frontend:?} {call:?}: {}", reply.body);
        }

        // This is the node agent's own request.
        let own = node.send(frontend, &list("ironclad.io/node=n1")).await.ok();
        assert_eq!(own["items"].as_array().unwrap().len(), 1);
    }

    // A node reports that it has created the directory of a new volume, and changes nothing else.
    let annotations =
        |value: Option<&str>| json!({"a": "b", "ironclad.io/create-directory": value});
    let volume = json!({
        "metadata": {"name": "new", "labels": {"ironclad.io/node": "n1"}, "finalizers": ["a.io/b"],
            "annotations": annotations(Some("first-use"))},
        "spec": {"capacity": {"storage": "1"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}},
    });
    create(&admin, volumes, "", volume).await;

    let annotate = |value| patch("new", json!({"metadata": {"annotations": annotations(value)}}));
    wait_for_code(&node, &annotate(Some("first-use")), 200).await;
    for (call, code) in [
        (patch("new", release), 403),
        (annotate(Some("accept-data-loss")), 403),
        (annotate(None), 200),
        (annotate(Some("first-use")), 403),
    ] {
        let reply = node.send(Frontend::Rest, &call).await;
        assert_eq!(reply.code, code, "{call:?}: {}", reply.body);
    }
}

#[tokio::test]
async fn rejected_eviction_by_a_node_leaves_the_pdb_unchanged() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;
    let pdbs = "policy/v1/poddisruptionbudgets";

    create(&admin, "v1/serviceaccounts", "default", named("web")).await;
    let mut pdb = named("web");
    pdb["spec"] = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}});
    create(&admin, pdbs, "default", pdb).await;

    let status = json!({"status": {"observedGeneration": 1, "disruptionsAllowed": 2}});
    let call = Call::merge_patch(&format!("{pdbs}/status"), "default", "web", &status);
    admin.send(Frontend::Rest, &call).await.ok();
    let disruptions_allowed = async || {
        let pdb = admin.send(Frontend::Rest, &Call::get(pdbs, "default", "web")).await.ok();
        pdb["status"]["disruptionsAllowed"].as_i64().unwrap()
    };

    for frontend in Frontend::ALL {
        let name = frontend.name();
        create(&admin, "v1/pods", "default", pod_on("n1", name, "web")).await;
        let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        let call = Call::merge_patch("v1/pods/status", "default", name, &ready);
        admin.send(Frontend::Rest, &call).await.ok();

        let before = disruptions_allowed().await;
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        let evict = Call::create("v1/pods/eviction", "default", &eviction);

        let other_node = admin.impersonate("system:node:n2", &["system:nodes"]);
        assert_eq!(other_node.send(frontend, &evict).await.code, 403);
        assert_eq!(disruptions_allowed().await, before, "{frontend:?}");

        admin.impersonate("system:node:n1", &["system:nodes"]).send(frontend, &evict).await.ok();
        assert_eq!(disruptions_allowed().await, before - 1, "{frontend:?}");
    }
}
