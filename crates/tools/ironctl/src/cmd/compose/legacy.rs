//! Projects that 0.2.0 has deployed, which recorded no releases and did not read images.

use std::collections::BTreeSet;

use client::client::DeleteOptions;
use client::{Key, Kind};
use compose::{Application, Service, labels};
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use kinds::compose_release::{ComposeReleaseSpec, ReleasePhase};
use oci::reference::{normalize_reference, repository_of};
use serde_json::{Value, json};
use well_known::annotations::{COMPOSE_HOSTS, IMAGE_ID};

use super::deployed::{Deployed, LiveObject, service_of, writable_mounts};
use super::releases::{Releases, application_of, with_application};
use super::start::{containers, is_running};
use super::state::{Pin, ProjectState};

pub(super) fn is_legacy(pod: &Pod) -> bool {
    !pod.metadata.annotations.iter().any(|annotations| annotations.contains_key(IMAGE_ID))
}

/// Fails if stopping these services could lose data.
pub(super) async fn check_stoppable(
    deployed: &Deployed,
    services: &BTreeSet<String>,
) -> anyhow::Result<()> {
    let is_at_risk = |pod: &Pod| {
        services.contains(service_of(pod)) && is_legacy(pod) && containers(pod).any(is_running)
    };
    anyhow::ensure!(
        !deployed.pods().await?.iter().any(is_at_risk),
        "Ironclad 0.2.0 has started these containers, which would lose the data in their VOLUMEs. Run \
         'ironclad compose up' first, or 'down --force'"
    );
    Ok(())
}

/// Returns an object without what the cluster has added.
fn manifest_of(object: &LiveObject) -> Value {
    let live = &object.json;
    let mut annotations = live["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    annotations.retain(|name, _| !name.contains(".kubernetes.io/") || name.contains("ingress"));

    let mut spec = live["spec"].as_object().cloned().unwrap_or_default();
    spec.retain(|field, value| !field.starts_with("clusterIP") || value == "None");
    json!({
        "apiVersion": live["apiVersion"], "kind": live["kind"], "spec": spec,
        "metadata": {"name": object.name(), "labels": live["metadata"]["labels"], "annotations": annotations},
    })
}

/// Describes what runs as a release, unless nothing does.
pub(super) fn release_of(existing: &[LiveObject]) -> Option<ComposeReleaseSpec> {
    let objects_of = |service: Option<&str>| {
        let own =
            existing.iter().filter(|object| object.service() == service && !object.is_workload());
        Vec::from_iter(own.map(manifest_of))
    };
    let workloads =
        existing.iter().filter(|object| object.is_workload() && object.json["kind"] != "Job");
    let services = Vec::from_iter(workloads.map(|workload| Service {
        name: workload.name().to_owned(),
        workload: manifest_of(workload),
        objects: objects_of(Some(workload.name())),
        has_data: !writable_mounts(&workload.json["spec"]["template"]["spec"]).is_empty(),
        ..Service::default()
    }));
    if services.is_empty() {
        return None;
    }

    // 0.2.0 could find the port of a host name in other services' settings.
    let mut hosts = Vec::new();
    for object in existing {
        let flags =
            object.json["metadata"]["annotations"][COMPOSE_HOSTS].as_str().unwrap_or_default();
        let port = &object.json["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]
            ["number"];
        hosts.extend(flags.split_whitespace().map(|flag| {
            if flag.contains(':') { flag.to_owned() } else { format!("{flag}:{port}") }
        }));
    }

    let application = Application { shared: objects_of(None), services, ..Application::default() };
    Some(with_application(
        ComposeReleaseSpec { hosts, ..ComposeReleaseSpec::default() },
        &application,
    ))
}

/// Keeps another node from pulling a tag that has moved since, such as a database's `latest`.
pub(super) fn pin_running_images(state: &mut ProjectState, pods: &[Pod]) {
    for pod in pods.iter().filter(|pod| is_legacy(pod)) {
        let name = pod.spec.as_ref().and_then(|spec| spec.containers.first()?.image.clone());
        let Some((name, status)) = name.zip(containers(pod).next()) else { continue };

        if status
            .image_id
            .split_once('@')
            .is_some_and(|(repository, _)| repository == repository_of(&normalize_reference(&name)))
        {
            state
                .pins
                .entry(name)
                .or_insert(Pin { reference: status.image_id.clone(), ..Pin::default() });
        }
    }
}

/// Records what 0.2.0 has deployed, so that a later release can return to it.
pub(super) async fn record(deployed: &Deployed, releases: &mut Releases<'_>) -> anyhow::Result<()> {
    if releases.all.is_empty()
        && let Some(spec) = release_of(&deployed.list().await?)
    {
        releases.begin(spec).await?;
        releases.finish(ReleasePhase::Succeeded, "It ran before releases were recorded.").await?;
    }
    Ok(())
}

fn is_legacy_template(template: &Value) -> bool {
    template.is_object() && template["metadata"]["annotations"][IMAGE_ID].is_null()
}

/// Replaces the values of a legacy service's variables with references, and returns the Secret that
/// has them.
fn move_variables_to_secret(service: &mut Service, release: &str) -> Option<Value> {
    let name = format!("{release}-{}-env", service.name);
    let template = service.workload.pointer_mut("/spec/template")?;
    if !is_legacy_template(template) {
        return None;
    }

    let mut data = serde_json::Map::new();
    for variable in template.pointer_mut("/spec/containers/0/env")?.as_array_mut()? {
        let Some(value) = variable["value"].as_str() else { continue };

        // The name of a variable need not be a valid key. Kubernetes expands no value of a Secret.
        let key = data.len().to_string();
        data.insert(key.clone(), json!(ByteString(value.replace("$$", "$").into_bytes())));
        let source = json!({"secretKeyRef": {"name": name, "key": key}});
        *variable = json!({"name": variable["name"], "valueFrom": source});
    }
    if data.is_empty() {
        return None;
    }

    let own = &service.workload["metadata"]["labels"];
    let labels = [labels::PROJECT, labels::SERVICE, labels::MANAGED_BY];
    let labels = serde_json::Map::from_iter(labels.map(|key| (key.to_owned(), own[key].clone())));
    let metadata = json!({"name": name, "labels": labels});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data});
    service.objects.push(secret.clone());
    Some(secret)
}

/// Takes the variables that 0.2.0 has written into workloads out of the reach of the role `view`. The
/// releases that have them keep them in Secrets, and the old revisions of the workloads are deleted.
pub(super) async fn conceal_variables(
    deployed: &Deployed,
    releases: &mut Releases<'_>,
) -> anyhow::Result<()> {
    for index in 0..releases.all.len() {
        let release = &releases.all[index];
        let Ok(mut application) = application_of(release) else { continue };

        let name = release.metadata.name.as_deref().unwrap_or_default();
        let services = application.services.iter_mut();
        let secrets =
            Vec::from_iter(services.filter_map(|service| move_variables_to_secret(service, name)));
        if secrets.is_empty() {
            continue;
        }

        for secret in &secrets {
            deployed.apply(secret).await?;
        }
        let spec = with_application(release.spec.clone(), &application);
        releases.replace(index, spec).await?;
    }

    delete_old_revisions(deployed).await
}

async fn delete_old_revisions(deployed: &Deployed) -> anyhow::Result<()> {
    let mut remaining = deployed.list().await?;
    remaining.retain(|object| is_legacy_template(&object.json["spec"]["template"]));

    for (kind, template) in [
        (Kind::of::<ReplicaSet>(), "/spec/template"),
        (Kind::of::<ControllerRevision>(), "/data/spec/template"),
    ] {
        for listed in deployed.client().list_raw(&kind, &deployed.pod_scope()).await?.0 {
            let revision: Value = serde_json::from_slice(&listed.json)?;
            let owner = &revision["metadata"]["ownerReferences"][0]["uid"];
            let is_needed = revision["spec"]["replicas"].as_u64().is_some_and(|count| count > 0)
                || remaining.iter().any(|workload| workload.json["metadata"]["uid"] == *owner);
            if is_needed || !revision.pointer(template).is_some_and(is_legacy_template) {
                continue;
            }

            let key = Key::new(deployed.namespace(), listed.name.as_str());
            match deployed.client().delete_raw(&kind, &key, DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_a_legacy_release_move_to_a_secret() {
        let container = json!({"env": [{"name": "DSN", "value": "a$$(b)"}]});
        let workload = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        let mut service = Service { name: "db".to_owned(), workload, ..Service::default() };

        let secret = move_variables_to_secret(&mut service, "shop-1").unwrap();
        assert_eq!(secret["data"]["0"], json!(ByteString(b"a$(b)".to_vec())));
        assert_eq!(
            service.pod_spec()["containers"][0]["env"],
            json!([{"name": "DSN", "valueFrom": {"secretKeyRef": {"name": "shop-1-db-env", "key": "0"}}}])
        );
        assert_eq!(move_variables_to_secret(&mut service, "shop-1"), None);
    }
}
