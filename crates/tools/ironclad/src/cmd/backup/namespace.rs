//! `ironclad backup restore FILE --namespace`. The file has the password of the volumes' backups, so it may
//! be from another cluster. It also has objects, for a namespace whose data comes without any.

use anyhow::{Context as _, ensure};
use client::Patch;
use daemon::outln;
use host::data_dir::DataDir;
use images::ImageController;
use ironctl::cmd::restore::RequestedRestore;
use ironctl::printers::escape_terminal;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::restore::{NamespaceRestoreSpec, RestoreReason, RestoredVolume};
use serde_json::json;
use store_backup::archive::Backup;
use store_backup::target::Target;
use volumes::objects::{self, Origin, Outcome};
use volumes::{BackupTargetUser as _, VolumeClient, passwords};

/// Recreates what is missing of one namespace in the running cluster.
pub(super) async fn restore(
    data_dir: &DataDir,
    target: &Target,
    archive: &Backup,
    mut spec: NamespaceRestoreSpec,
) -> anyhow::Result<()> {
    let stored = store_backup::namespace::read_objects(archive, &spec.namespace).await?;
    let former = stored.iter().find(|object| object["kind"] == "Namespace");
    let former =
        former.with_context(|| format!("the backup has no namespace {}", spec.namespace))?;
    let former: ObjectMeta = client::json::from_value(former["metadata"].clone())?;

    let cluster = super::volumes::connect(data_dir)?;
    ensure!(
        !cluster.client().resources().await.is_err_and(|error| error.is_unavailable()),
        "a namespace is restored into a running cluster, but the API server does not \
         respond. Start it with '{}'",
        host::layout::start_command(data_dir)
    );

    let name = spec.target_namespace.clone().unwrap_or(spec.namespace.clone());
    objects::check_destination(&cluster, &former, &spec, &name).await?;

    let mut outcome = Outcome::default();
    let objects = objects::prepare(stored, &spec, &name, &|_| true, &mut outcome)?;
    let skips_objects = spec.options.skip_objects;
    let has_kind = |kind: &str| objects.iter().any(|object| object["kind"] == kind);
    let password = passwords::in_archive(archive).await;

    if has_kind("PersistentVolumeClaim") {
        if let Ok(password) = &password {
            passwords::import(&cluster, password).await?;
        }
        spec.namespace_uid.clone_from(&former.uid);
        spec.directory = target.dir.as_ref().map(|dir| dir.display().to_string());
        spec.options.skip_objects |= !takes_objects_with_data(&cluster, &spec).await?;
        restore_claims(&cluster, &spec, &former).await?;
        if !spec.options.skip_objects {
            return Ok(());
        }
    }
    if spec.options.dry_run || skips_objects {
        outln!("The backup has {} objects of the namespace.", objects.len());
        return Ok(());
    }

    let origin = Origin {
        saved: &former,
        saved_at: archive.manifest.created_at,
        skip_bindings: spec.options.skip_bindings,
    };
    let restore_blobs = async {
        if !has_kind("Image") {
            return Ok(());
        }
        ImageController(data_dir.clone())
            .restore(&cluster, target, &password?, &former, &name)
            .await
    };
    objects::create_missing(&cluster, &cluster, origin, &objects, restore_blobs, &mut outcome)
        .await?;

    for line in
        outcome.kept.iter().chain(&outcome.notes).chain(&outcome.omissions).chain(&outcome.failures)
    {
        outln!("{}", escape_terminal(line));
    }
    ensure!(
        outcome.failures.is_empty(),
        "the namespace is not restored completely. See the lines above. You can repeat this command"
    );
    Ok(())
}

/// Returns whether the volumes get their data from a point that has objects. Only those fit the data.
async fn takes_objects_with_data(
    cluster: &VolumeClient,
    spec: &NamespaceRestoreSpec,
) -> anyhow::Result<bool> {
    // Only the plan of a replacement names that point.
    let mut trial = spec.clone();
    trial.options.dry_run = true;
    trial.options.replace = true;
    let planned = RequestedRestore::as_administrator(cluster.client(), &trial).await?;

    let status = planned.status();
    let gets_data =
        |volume: &RestoredVolume| spec.options.replace || volume.previous_identity.is_none();
    Ok(status.matching_point.is_some() && status.volumes.iter().any(gets_data))
}

/// Has the volume controller restore the claims. That creates the namespace if it is missing.
async fn restore_claims(
    cluster: &VolumeClient,
    spec: &NamespaceRestoreSpec,
    saved: &ObjectMeta,
) -> anyhow::Result<()> {
    let client = cluster.client();
    let name = spec.target_namespace.as_ref().unwrap_or(&spec.namespace);
    let has_existed = match client.get::<Namespace>("", name).await {
        Err(error) if error.is_not_found() => false,
        found => found.map(|_| true)?,
    };
    let restore = RequestedRestore::as_administrator(client, spec).await?;

    // The claims may have opted out, or belong to another driver. Each is reported when it is created.
    let is_specific =
        !spec.options.from.is_empty() || spec.options.time.is_some() || spec.options.replace;
    if restore.failure() == Some(RestoreReason::NoBackup)
        && !is_specific
        && !restore.has_found_data()
    {
        return Ok(());
    }
    restore.follow().await?;
    if spec.options.dry_run || (has_existed && *name != spec.namespace) {
        return Ok(());
    }

    // A backup of 0.2.0 lacks the labels of its namespace, such as those of Pod Security. A
    // point from before the first grant lacks those that confine a deployer's objects.
    let live = client.get::<Namespace>("", name).await?.metadata;
    let lacks_confinement = tenancy::is_confined(saved) && !tenancy::is_confined(&live);
    if lacks_confinement
        || live.labels.iter().flatten().all(|(key, _)| key == "kubernetes.io/metadata.name")
    {
        let patch = json!({"metadata": {"labels": saved.labels}});
        client.patch::<Namespace>("", name, Patch::Merge(patch)).await?;
    }
    Ok(())
}
