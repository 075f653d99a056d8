//! Checks the plan for each kind of credential, with and without the replaced store.

use serde_json::{Value, json};

use super::plan::{Change, Objects, Plan, Revocations, plan};

const ADMIN_BINDING: &str = "clusterrolebindings/ironclad:cluster-admins";
const JOIN_TOKEN: &str = "secrets/kube-system/bootstrap-token-abcdef";

fn objects(entries: &[(&str, Value)]) -> Objects {
    let mut objects = Objects::default();
    for (path, object) in entries {
        objects.insert(&format!("/registry/{path}"), Some(object.clone()));
    }
    objects
}

fn change<'a>(plan: &'a Plan, path: &str) -> Option<&'a Change> {
    plan.changes.get(&format!("/registry/{path}"))
}

fn replacement<'a>(plan: &'a Plan, path: &str) -> &'a Value {
    let Some(Change::Replace(object)) = change(plan, path) else { panic!("{path} stays") };
    object
}

fn with_uid(uid: &str) -> Value {
    json!({"metadata": {"uid": uid}})
}

fn binding(namespace: Option<&str>, role: &str, users: &[&str]) -> Value {
    let subjects = Vec::from_iter(users.iter().map(|name| json!({"kind": "User", "name": name})));
    json!({
        "metadata": {"name": "team", "namespace": namespace},
        "roleRef": {"name": role},
        "subjects": subjects,
    })
}

#[test]
fn restore_in_place_keeps_the_current_admin_group_hosts_and_backup_settings() {
    for path in [
        ADMIN_BINDING,
        "ironclad.io/hosts/n2",
        "ironclad.io/clusterconfigs/cluster",
        "secrets/kube-system/ironclad-backup",
        "configmaps/kube-system/ironclad-removed-nodes",
    ] {
        let current = objects(&[(path, with_uid("current"))]);
        for saved in [objects(&[(path, with_uid("saved"))]), objects(&[])] {
            let plan = plan(&saved, Some(&current), false);
            assert_eq!(replacement(&plan, path), &with_uid("current"), "{path}");
        }
    }
}

#[test]
fn restore_in_place_brings_back_no_removed_node_and_no_old_wireguard_key() {
    let node = |key: &str| json!({"metadata": {"annotations": {"ironclad.io/wireguard": key}}});
    let saved = objects(&[("minions/removed", node("old")), ("minions/rotated", node("old"))]);
    let current = objects(&[
        ("ironclad.io/hosts/removed", json!({"spec": {"removed": true}})),
        ("minions/rotated", node("new")),
    ]);

    let plan = plan(&saved, Some(&current), false);
    assert_eq!(change(&plan, "minions/removed"), Some(&Change::Delete));
    assert_eq!(
        change(&plan, "minions/rotated"),
        Some(&Change::Metadata("annotations", node("new")["metadata"]["annotations"].clone()))
    );
}

#[test]
fn token_secret_survives_only_if_it_still_exists() {
    let token = json!({
        "metadata": {"uid": "a"},
        "type": "kubernetes.io/service-account-token",
        "data": {"token": "eA=="},
    });
    let saved = objects(&[(JOIN_TOKEN, with_uid("a")), ("secrets/ci/token", token.clone())]);

    let kept = plan(&saved, Some(&saved), false);
    assert_eq!(replacement(&kept, JOIN_TOKEN), &with_uid("a"));
    assert_eq!(replacement(&kept, "secrets/ci/token"), &token);

    let recreated = objects(&[(JOIN_TOKEN, with_uid("b"))]);
    for current in [Some(&recreated), None] {
        let plan = plan(&saved, current, false);
        assert_eq!(change(&plan, JOIN_TOKEN), Some(&Change::Delete));

        let emptied = replacement(&plan, "secrets/ci/token");
        assert_eq!(emptied["data"], json!({}));
        assert_ne!(emptied["metadata"]["uid"], "a");
    }
}

#[test]
fn deleted_object_that_a_token_can_name_returns_with_another_uid() {
    for (path, current_uid, is_kept, has_current_uid) in [
        ("serviceaccounts/ci/bot", Some("saved"), true, false),
        ("serviceaccounts/ci/bot", Some("recreated"), false, true),
        ("serviceaccounts/ci/bot", None, false, false),
        ("pods/ci/job", Some("saved"), true, false),
        ("pods/ci/job", Some("recreated"), false, false),
        ("pods/ci/job", None, false, false),
        ("secrets/ci/anchor", Some("saved"), true, false),
        ("secrets/ci/anchor", None, false, false),
        ("minions/n2", None, false, false),
    ] {
        let current = objects(current_uid.map(|uid| (path, with_uid(uid))).as_slice());
        let plan = plan(&objects(&[(path, with_uid("saved"))]), Some(&current), false);

        match change(&plan, path) {
            None => assert!(is_kept, "{path} {current_uid:?}"),
            Some(Change::Metadata("uid", uid)) => {
                assert!(!is_kept && uid != "saved", "{path} {current_uid:?}");
                assert_eq!(&plan.new_uids["saved"], uid, "{path} {current_uid:?}");
                assert_eq!(uid == "recreated", has_current_uid, "{path} {current_uid:?}");
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn binding_that_a_user_has_lost_is_named() {
    let path = "rolebindings/shop/team";
    let team = |role, users| Some(binding(Some("shop"), role, users));
    let saved = objects(&[(path, binding(Some("shop"), "edit", &["ann", "bob"]))]);
    let mut built_in = binding(Some("shop"), "edit", &["ann"]);
    built_in["metadata"]["annotations"] =
        json!({"rbac.authorization.kubernetes.io/autoupdate": "true"});

    for (binding, is_lost) in [
        (team("edit", &["bob", "ann", "eve"]), false),
        (team("edit", &["ann"]), true),
        (team("view", &["ann", "bob"]), true),
        (Some(built_in), true),
        (None, true),
    ] {
        let current = binding.clone().map(|binding| (path, binding));
        let plan = plan(&saved, Some(&objects(current.as_slice())), false);

        let lost_rights = Vec::from_iter(is_lost.then(|| "rolebinding/team in shop".to_owned()));
        assert_eq!(plan.revocations, Revocations::CarriedOver { lost_rights }, "{binding:?}");
        assert_eq!(change(&plan, path).is_some(), is_lost, "{binding:?}");
    }
}

#[test]
fn role_that_is_no_longer_aggregated_is_named() {
    let rules = json!([{"verbs": ["get"], "resources": ["secrets"]}]);
    let part = |labels: Value| {
        (
            "clusterroles/part",
            json!({"metadata": {"name": "part", "labels": labels}, "rules": rules}),
        )
    };
    let view = |label: &str, rules: &Value| {
        let selection = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
        let role =
            json!({"metadata": {"name": "view"}, "aggregationRule": selection, "rules": rules});
        ("clusterroles/view", role)
    };
    let selected = part(json!({"to-view": "true"}));
    let saved = objects(&[view("to-view", &rules), selected.clone()]);

    let none = json!([]);
    for (current, lost) in [
        (vec![view("to-view", &rules), selected.clone()], None),
        (vec![view("to-view", &none)], Some("clusterrole/part")),
        (vec![view("to-view", &none), part(json!({}))], Some("clusterrole/part")),
        (vec![view("other", &none), selected], Some("clusterrole/view")),
    ] {
        let plan = plan(&saved, Some(&objects(&current)), false);
        let lost_rights = Vec::from_iter(lost.map(str::to_owned));
        assert_eq!(plan.revocations, Revocations::CarriedOver { lost_rights }, "{current:?}");
        assert_eq!(change(&plan, "clusterroles/view").is_some(), lost.is_some(), "{current:?}");
    }
}

#[test]
fn binding_that_an_account_has_lost_is_named_while_its_tokens_work() {
    let path = "clusterrolebindings/team";
    for (namespace, still_exists, is_lost) in
        [("shop", true, true), ("shop", false, false), ("ironclad-access", true, false)]
    {
        let mut binding = binding(None, "edit", &[]);
        binding["subjects"] =
            json!([{"kind": "ServiceAccount", "namespace": namespace, "name": "ci"}]);
        let account = format!("serviceaccounts/{namespace}/ci");
        let current = Vec::from_iter(still_exists.then(|| (account.as_str(), with_uid("ci"))));

        let plan = plan(&objects(&[(path, binding)]), Some(&objects(&current)), false);
        assert_eq!(change(&plan, path).is_some(), is_lost, "{namespace} {still_exists}");
    }
}

#[test]
fn role_that_was_narrowed_is_named() {
    let path = "clusterroles/reader";
    let rule = |resources: &[&str], names: &[&str]| json!({"verbs": ["get"], "apiGroups": [""], "resources": resources, "resourceNames": names});
    let role = |rules: &[Value]| {
        objects(&[(path, json!({"metadata": {"name": "reader"}, "rules": rules}))])
    };
    let saved = role(&[rule(&["secrets", "pods"], &[])]);
    let still_bound = json!({"roleRef": {"kind": "ClusterRole", "name": "reader"}});

    for (current, is_lost) in [
        (role(&[rule(&["pods"], &[]), rule(&["nodes", "secrets"], &[])]), false),
        (role(&[rule(&["*"], &[])]), false),
        (role(&[rule(&["pods"], &[])]), true),
        (role(&[rule(&["secrets", "pods"], &["one"])]), true),
        (objects(&[("clusterrolebindings/team", still_bound)]), true),
        (objects(&[]), false),
    ] {
        let lost_rights = Vec::from_iter(is_lost.then(|| "clusterrole/reader".to_owned()));
        let plan = plan(&saved, Some(&current), false);
        assert_eq!(plan.revocations, Revocations::CarriedOver { lost_rights }, "{current:?}");
    }
}

#[test]
fn restore_on_a_new_host_revokes_what_can_be_issued_again() {
    let control_plane =
        json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let pod = json!({"metadata": {"namespace": "shop"}, "spec": {"serviceAccountName": "web"}});
    let saved = objects(&[
        (ADMIN_BINDING, binding(None, "cluster-admin", &["ironclad:cluster-admins:1", "ann"])),
        ("minions/n1", control_plane),
        ("minions/n2", with_uid("n2")),
        ("minions/of-0-2-0", with_uid("n3")),
        ("ironclad.io/hosts/n2", json!({"spec": {"role": "Worker", "credentialID": "a"}})),
        ("pods/shop/web", pod),
        ("serviceaccounts/shop/web", with_uid("web")),
    ]);

    let plan = plan(&saved, None, false);
    let workers = vec!["n2".to_owned(), "of-0-2-0".to_owned()];
    for worker in &workers {
        let host = replacement(&plan, &format!("ironclad.io/hosts/{worker}"));
        assert_eq!(host["spec"]["credentialID"], "revoked");
    }
    assert!(change(&plan, "configmaps/kube-system/ironclad-require-credential-ids").is_some());

    let Revocations::Unknown { workers: named, suspended_bindings } = &plan.revocations else {
        panic!("{:?}", plan.revocations)
    };
    assert_eq!(*named, workers);

    let subjects = &replacement(&plan, ADMIN_BINDING)["subjects"];
    assert_ne!(subjects[0]["name"], "ironclad:cluster-admins:1");
    assert_eq!(
        suspended_bindings[0]["subjects"],
        json!([subjects[0], {"kind": "User", "name": "ann"}])
    );
    assert!(subjects[1].is_null());

    assert!(change(&plan, "serviceaccounts/shop/web").is_some());
}

#[test]
fn restore_on_a_new_host_suspends_the_bindings_of_people() {
    let path = "rolebindings/shop/team";
    for (name, subject, is_suspended) in [
        ("team", "ann", true),
        ("system:team", "ann", true),
        ("team", "system:authenticated", true),
        ("system:discovery", "system:authenticated", false),
        ("team", "system:kube-scheduler", false),
        ("team", "system:serviceaccount:shop:web", false),
    ] {
        let mut saved = binding(Some("shop"), "edit", &[subject]);
        saved["metadata"]["name"] = name.into();

        let plan = plan(&objects(&[(path, saved)]), None, false);
        assert_eq!(change(&plan, path).is_some(), is_suspended, "{name} {subject}");
    }
}
