//! `ironclad apply` and `ironclad delete`.

use daemon::outln;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use apimachinery::text;
use apimachinery::value::Value;
use client::client::DeleteOptions as How;
use client::field_ownership::take_over_manifest_fields;
use client::{Key, Kind, Patch};
use wire::apiserver::ResourceKind;

use crate::context::{ClusterFlags, Session, kind_of, qualified_singular};
use crate::findings;
use daemon::block_on;

/// Poll interval while waiting for a deletion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The flags that select manifest files.
#[derive(Debug, clap::Args)]
pub struct ManifestFiles {
    /// YAML or JSON file, directory of them, or - for standard input
    #[arg(long, short, value_name = "FILE|DIR|-")]
    pub filename: Vec<PathBuf>,
    /// Process directories recursively
    #[arg(long, short = 'R')]
    recursive: bool,
}

/// Arguments of `apply`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Uses server-side apply with the field manager `ironclad`, and takes ownership of \
         conflicting\nfields. Fields that are removed from a manifest are removed from the \
         object,\nalso if 'kubectl apply' set them.\n\nExamples:\n  ironclad apply -f web.yaml\n  ironclad apply -R -f \
         manifests/\n  render | ironclad apply -f -"
)]
pub struct ApplyArgs {
    #[command(flatten)]
    target: ClusterFlags,
    #[command(flatten)]
    files: ManifestFiles,
    /// Fail on conflicts with other field managers instead of taking ownership
    #[arg(long)]
    no_force: bool,
}

/// Arguments of `delete`.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each bool is a command-line flag.
#[command(after_help = "Examples:
  ironclad delete -f web.yaml
  ironclad delete pod web-0 web-1
  ironclad delete deploy/web svc/web --wait=false
  ironclad delete pods -l app=web --now")]
pub struct DeleteArgs {
    #[command(flatten)]
    target: ClusterFlags,
    #[command(flatten)]
    files: ManifestFiles,
    /// A resource type followed by names, or TYPE/NAME pairs
    #[arg(value_name = "KIND NAME… | KIND/NAME…")]
    pub objects: Vec<String>,
    /// Delete the objects that match this label selector
    #[arg(long, short = 'l', value_name = "SELECTOR")]
    selector: Option<String>,
    /// Delete all objects of the type in the namespace
    #[arg(long)]
    all: bool,
    /// Wait until the objects are deleted
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = clap::ArgAction::Set)]
    wait: bool,
    /// Maximum time to wait for each object
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    timeout: Option<Duration>,
    /// Seconds that pods get to terminate [default: the pod's own grace period]
    #[arg(long, value_name = "SECONDS")]
    grace_period: Option<i64>,
    /// Terminate pods immediately (same as --grace-period=1)
    #[arg(long)]
    now: bool,
    /// Remove the object without waiting for the node to confirm termination
    #[arg(long)]
    force: bool,
    /// Deletion propagation policy for dependents
    #[arg(long, default_value = "background", value_name = "MODE")]
    #[arg(value_parser = ["background", "foreground", "orphan"])]
    cascade: String,
    /// Do not fail if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
}

impl ManifestFiles {
    /// Returns the objects of all files, each with its file name.
    ///
    /// # Errors
    /// If a file cannot be read or parsed.
    pub fn objects(&self) -> anyhow::Result<Vec<(String, Value)>> {
        let mut all_objects = Vec::new();
        for path in &self.filename {
            for file in self.expand(path)? {
                let text = read(&file)?;
                let file_name = file.display().to_string();
                let objects = apimachinery::manifest::parse(&text)
                    .map_err(|error| anyhow!("error parsing {file_name}: {}", error.message()))?;
                all_objects
                    .extend(objects.into_iter().map(|parsed| (file_name.clone(), parsed.object)));
            }
        }

        Ok(all_objects)
    }

    /// Returns the manifest files at `path`: the file itself, or a directory's YAML and JSON files
    /// in name order.
    fn expand(&self, path: &Path) -> anyhow::Result<Vec<PathBuf>> {
        if !path.is_dir() {
            return Ok(vec![path.to_owned()]);
        }

        let entries =
            std::fs::read_dir(path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut entries = entries
            .map(|entry| entry.map(|e| e.path()))
            .collect::<Result<Vec<_>, _>>()
            .with_context(|| format!("cannot read {}", path.display()))?;
        entries.sort();

        let mut files = Vec::new();
        for entry in entries {
            if entry.is_dir() {
                if self.recursive {
                    files.extend(self.expand(&entry)?);
                }
            } else if entry.extension().is_some_and(|e| e == "yaml" || e == "yml" || e == "json") {
                files.push(entry);
            }
        }

        Ok(files)
    }
}

/// Reads a file, or standard input if `path` is `-`.
fn read(path: &Path) -> anyhow::Result<String> {
    if path.as_os_str() == "-" {
        return text::read(&mut std::io::stdin()).context("cannot read standard input");
    }
    text::read_file(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns the key of a manifest's object, defaulting its namespace.
fn object_key(session: &Session, resource: &ResourceKind, object: &Value) -> Key {
    let declared = apimachinery::meta::namespace(object);
    let namespace = match (resource.namespaced, declared) {
        (false, _) => "",
        (true, "") => session.namespace.as_str(),
        (true, declared) => declared,
    };
    Key::new(namespace, apimachinery::meta::name(object))
}

/// Runs `apply`.
pub(crate) fn apply(args: &ApplyArgs) -> anyhow::Result<()> {
    if args.files.filename.is_empty() {
        bail!("no manifests given. Pass a file or directory with -f");
    }

    // The command that was to print them may have failed.
    let objects = args.files.objects()?;
    if objects.is_empty() {
        bail!("no objects passed to apply");
    }

    block_on(async {
        let session = Session::open(&args.target).await?;
        let mut last_error = None;
        for (file, object) in objects {
            // Continue after a failure. The last error becomes the command's result.
            if let Err(error) = apply_one(&session, &object, !args.no_force).await {
                let error = error.context(format!("error when applying {file:?}"));
                last_error.replace(error).iter().for_each(crate::print_error);
            }
        }

        last_error.map_or(Ok(()), Err)
    })
}

/// Applies one object with server-side apply, and prints whether it was created, configured or
/// unchanged. With `force`, conflicting fields are taken over.
async fn apply_one(session: &Session, object: &Value, force: bool) -> anyhow::Result<()> {
    let resource = session.resource_for_object(object).await?;
    let kind = kind_of(&resource);
    let key = object_key(session, &resource, object);

    let existing = match session.client.get_raw(&kind, &key.namespace, &key.name).await {
        Ok(existing) => Some(existing),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    let old_revision = existing.as_ref().map(|existing| existing.revision);
    if let Some(existing) = existing.filter(|_| force) {
        take_over_manifest_fields(&session.client, &kind, &key, existing, &[]).await?;
    }

    let mut object = object.clone();
    if resource.namespaced {
        apimachinery::meta::set_field(&mut object, "namespace", key.namespace.as_str());
    }

    let body = serde_json::Value::from(&object);
    let applied = session.client.patch_raw(&kind, &key, Patch::Apply { body, force }).await?;
    for warning in &applied.warnings {
        eprintln!("Warning: {warning}");
    }

    let outcome = match old_revision {
        None => "created",
        Some(revision) if revision == applied.revision => "unchanged",
        Some(_) => "configured",
    };
    outln!("{}/{} {outcome}", qualified_singular(&resource), key.name);

    Ok(())
}

/// Runs `delete`.
pub(crate) fn delete(args: &DeleteArgs) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        let targets = deletion_targets(args, &session).await?;
        let mut last_error = None;
        let mut pending_deletions = Vec::new();

        for (resource, key) in targets {
            match session.client.delete_raw(&kind_of(&resource), &key, delete_options(args)).await {
                Ok(deleted) => {
                    let suffix = if args.force { " force deleted" } else { " deleted" };
                    outln!("{} {:?}{suffix}", qualified_singular(&resource), key.name);
                    pending_deletions.push((kind_of(&resource), key, deleted.uid));
                }
                Err(error) if error.is_not_found() && args.ignore_not_found => {}
                Err(error) => last_error.replace(error.into()).iter().for_each(crate::print_error),
            }
        }

        if args.wait {
            for (kind, key, uid) in pending_deletions {
                wait_for_deletion(&session, &kind, &key, &uid, args.timeout).await?;
            }
        }

        last_error.map_or(Ok(()), Err)
    })
}

fn delete_options(args: &DeleteArgs) -> How {
    let grace_seconds = match (args.force, args.now) {
        (true, _) => Some(0),
        (false, true) => Some(1),
        (false, false) => args.grace_period,
    };

    let propagation = match args.cascade.as_str() {
        "orphan" => "Orphan",
        "foreground" => "Foreground",
        _ => "Background",
    };
    How { grace_period_seconds: grace_seconds, propagation, ..How::default() }
}

/// Returns the objects to delete. Those from files are in reverse order.
async fn deletion_targets(
    args: &DeleteArgs,
    session: &Session,
) -> anyhow::Result<Vec<(ResourceKind, Key)>> {
    let mut targets = Vec::new();
    for (_, object) in args.files.objects()?.into_iter().rev() {
        let resource = session.resource_for_object(&object).await?;
        let key = object_key(session, &resource, &object);
        targets.push((resource, key));
    }

    if args.objects.is_empty() {
        if args.files.filename.is_empty() {
            bail!("You must provide one or more resources by argument or filename.");
        }
        return Ok(targets);
    }

    for (resource, name) in session.resolve_args(&args.objects).await? {
        let mut scope = session.scope(&resource);
        if let Some(name) = name {
            targets.push((resource, Key::new(scope.namespace, name)));
            continue;
        }

        if args.selector.is_none() && !args.all {
            bail!("resource(s) were provided, but no name was specified");
        }

        scope.labels = args.selector.clone().unwrap_or_default();
        let (objects, _) = session.client.list_raw(&kind_of(&resource), &scope).await?;
        if objects.is_empty() {
            outln!("No resources found");
        }
        for object in objects {
            targets.push((resource.clone(), Key::new(object.namespace, object.name)));
        }
    }

    Ok(targets)
}

/// Waits until the object with this UID no longer exists. An empty `uid` stands for the object that
/// has the name now.
pub(crate) async fn wait_for_deletion(
    session: &Session,
    kind: &Kind,
    key: &Key,
    uid: &str,
    timeout: Option<Duration>,
) -> anyhow::Result<()> {
    let mut uid = uid.to_owned();
    let wait = async {
        loop {
            match session.client.get_raw(kind, &key.namespace, &key.name).await {
                Ok(object) if object.uid == uid || uid.is_empty() => uid = object.uid,
                Ok(_) => return Ok(()),
                Err(error) if error.is_not_found() => return Ok(()),
                Err(error) => return Err(anyhow::Error::from(error)),
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    let wait = async {
        let result = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), wait).await;
        result.unwrap_or_else(|_| {
            bail!("timed out waiting for the condition on {}/{}", kind.resource, key.name)
        })
    };
    findings::explain_stalls(session, findings::key_of(kind, key), wait).await
}
