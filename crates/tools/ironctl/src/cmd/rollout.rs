//! `ironclad scale`, `ironclad rollout` and `ironclad wait`.

use daemon::outln;
use std::time::Duration;

use anyhow::{Context as _, bail};
use apimachinery::value::Value;
use client::Key;
use client::client::Scope;
use component_helpers::rollout::{RolloutStatus, rollout_status};
use rollouts::{RolloutError, UndoOutcome, Workload};
use wire::apiserver::ResourceKind;

use crate::cmd::apply::wait_for_deletion;
use crate::context::{ClusterFlags, Session, items, kind_of, parse_object, qualified_singular};
use crate::findings;
use crate::printers::{Table, render_jsonpath};
use daemon::block_on;

/// Arguments of `scale`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  ironclad scale deploy/web --replicas=5")]
pub struct ScaleArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// A resource type and name, or TYPE/NAME pairs
    #[arg(required = true, value_name = "KIND NAME | KIND/NAME…")]
    objects: Vec<String>,
    /// The desired number of replicas
    #[arg(long)]
    replicas: u32,
}

/// Arguments of the `rollout` commands.
#[derive(Debug, clap::Args)]
pub struct WorkloadArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// A Deployment, DaemonSet or StatefulSet
    #[arg(required = true, value_name = "KIND NAME | KIND/NAME")]
    object: Vec<String>,
}

/// The `rollout` commands.
#[derive(Debug, clap::Subcommand)]
pub enum RolloutCommand {
    /// Show the status of a rollout and wait for it to finish
    Status {
        #[command(flatten)]
        named: WorkloadArgs,
        /// Maximum time to wait [default: no limit]
        #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
        timeout: Option<Duration>,
        /// Print the current status without waiting
        #[arg(long)]
        no_watch: bool,
    },
    /// Restart all pods with a rolling update
    Restart(WorkloadArgs),
    /// Roll back to a previous revision
    Undo {
        #[command(flatten)]
        named: WorkloadArgs,
        /// The revision to roll back to; 0 means the previous one
        #[arg(long, default_value_t = 0)]
        to_revision: i64,
    },
    /// List previous revisions
    History(WorkloadArgs),
}

/// Arguments of `wait`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad wait --for=condition=Ready pod/web-0
  ironclad wait --for=condition=Available=true deploy/web --timeout 60s
  ironclad wait --for=jsonpath='{.status.phase}'=Running pod/web-0
  ironclad wait --for=delete pod/web-0")]
pub struct WaitArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// A resource type followed by names, or TYPE/NAME pairs
    #[arg(required = true, value_name = "KIND NAME… | KIND/NAME…")]
    objects: Vec<String>,
    /// The condition to wait for: create, delete, condition=NAME[=VALUE] or
    /// jsonpath='{PATH}'[=VALUE]
    #[arg(long = "for", value_name = "WHAT")]
    until: String,
    /// Maximum time to wait for each object
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = crate::parse_duration)]
    timeout: Duration,
}

/// Runs `scale`.
pub(crate) fn scale(args: &ScaleArgs) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        for (resource, name) in session.resolve_args(&args.objects).await? {
            let name = name.context("resource(s) were provided, but no name was specified")?;
            let key = Key::new(session.scope(&resource).namespace, name);
            rollouts::scale::scale(&session.client, &kind_of(&resource), &key, args.replicas)
                .await?;
            outln!("{}/{} scaled", qualified_singular(&resource), key.name);
        }

        Ok(())
    })
}

/// Runs `rollout`.
pub(crate) fn rollout(command: &RolloutCommand) -> anyhow::Result<()> {
    let (RolloutCommand::Status { named, .. }
    | RolloutCommand::Restart(named)
    | RolloutCommand::Undo { named, .. }
    | RolloutCommand::History(named)) = command;

    block_on(async {
        let session = Session::open(&named.target).await?;
        let (resource, name) = session.resolve_one(&named.object, "").await?;
        let workload = Workload::new(&resource.kind, Key::new(&session.namespace, &name))?;

        match command {
            RolloutCommand::Status { timeout, no_watch, .. } => {
                let wait = watch_rollout_status(&session, &resource, &name, *no_watch);
                let wait = async {
                    let result = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), wait).await;
                    result.unwrap_or_else(|_| bail!("timed out waiting for the condition"))
                };

                let key = findings::key(&session, &resource, &name);
                findings::explain_stalls(&session, key, wait).await
            }
            RolloutCommand::Restart(_) => {
                workload
                    .restart(&session.client, &daemon::Clock::system())
                    .await
                    .map_err(flatten)?;
                outln!("{}/{name} restarted", qualified_singular(&resource));

                Ok(())
            }
            RolloutCommand::Undo { to_revision, .. } => {
                let to_revision = Some(*to_revision).filter(|revision| *revision != 0);
                let kind = qualified_singular(&resource);
                match workload.undo(&session.client, to_revision).await.map_err(flatten)? {
                    UndoOutcome::RolledBack(_) => outln!("{kind}/{name} rolled back"),
                    UndoOutcome::AlreadyCurrent(revision) => outln!(
                        "{kind}/{name} skipped rollback (current template already matches \
                         revision {revision})"
                    ),
                }

                Ok(())
            }
            RolloutCommand::History(_) => {
                let mut lines = vec![vec!["REVISION".to_owned(), "CHANGE-CAUSE".to_owned()]];
                for entry in workload.history(&session.client).await.map_err(flatten)? {
                    let cause = entry.cause.unwrap_or_else(|| "<none>".to_owned());
                    lines.push(vec![entry.revision.to_string(), cause]);
                }

                daemon::print_stdout(&format!(
                    "{}/{name}\n{}",
                    qualified_singular(&resource),
                    Table::default().format_rows(&lines)
                ));

                Ok(())
            }
        }
    })
}

/// Unwraps an API error, so that it is reported like those of other commands.
fn flatten(error: RolloutError) -> anyhow::Error {
    match error {
        RolloutError::Api(error) => error.into(),
        other => other.into(),
    }
}

/// Watches one object and calls `check` with its state (`None` if it does not exist) until that
/// returns a result.
pub(crate) async fn watch_until<T>(
    session: &Session,
    resource: &ResourceKind,
    name: &str,
    mut check: impl FnMut(Option<&Value>) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let fields = format!("metadata.name={name}");
    let scope = Scope { fields, ..session.scope(resource) };
    let mut revision = 0;
    let mut exists = false;

    loop {
        let mut events = session.client.watch_raw(&kind_of(resource), &scope, revision).await?;
        while let Some(event) = events.message().await.map_err(client::Error::from)? {
            use wire::apiserver::watch_event::Type;
            let event_type = event.r#type();
            let is_initial_done = event.initial_done;
            let object = event.object.unwrap_or_default();
            revision = revision.max(object.revision);

            let result = match event_type {
                Type::Added | Type::Modified => {
                    exists = true;
                    check(Some(&parse_object(&object)?))?
                }
                Type::Deleted => check(None)?,
                Type::Bookmark if is_initial_done && !exists => check(None)?,
                Type::Bookmark => None,
            };

            if let Some(result) = result {
                return Ok(result);
            }
        }
    }
}

/// Prints each change of the rollout status until it is complete, or only the current status if
/// `once` is true.
async fn watch_rollout_status(
    session: &Session,
    resource: &ResourceKind,
    name: &str,
    once: bool,
) -> anyhow::Result<()> {
    let mut last_line = String::new();
    watch_until(session, resource, name, |object| {
        let Some(object) = object else {
            bail!("object has been deleted");
        };

        let RolloutStatus { line, done } = rollout_status(object)?;
        if line != last_line {
            outln!("{line}");
            last_line = line;
        }

        Ok((done || once).then_some(()))
    })
    .await
    .or_else(|error| {
        // If the object never existed, report NotFound as a GET would.
        if last_line.is_empty() && error.to_string() == "object has been deleted" {
            bail!(client::Error::Api {
                code: 404,
                reason: "NotFound".to_owned(),
                message: format!("{} {name:?} not found", kind_of(resource)),
                retry_after: None,
            });
        }

        Err(error)
    })
}

/// The condition that `wait` waits for.
#[derive(Debug, PartialEq)]
enum WaitCondition {
    Created,
    Deleted,
    /// A condition's type and expected status.
    Condition(String, String),
    /// A JSONPath template and its expected output. Without one, any output will do.
    Path(String, Option<String>),
}

fn parse_wait_condition(text: &str) -> anyhow::Result<WaitCondition> {
    if let Some(condition) = text.strip_prefix("condition=") {
        let (name, value) = condition.split_once('=').unwrap_or((condition, "True"));
        return Ok(WaitCondition::Condition(name.to_owned(), value.to_owned()));
    }

    if let Some(path) = text.strip_prefix("jsonpath=") {
        let (path, value) = match path.rfind("}=") {
            Some(index) => (&path[..=index], Some(path[index + 2..].to_owned())),
            None => (path, None),
        };
        return Ok(WaitCondition::Path(path.to_owned(), value));
    }

    match text {
        "create" => Ok(WaitCondition::Created),
        "delete" => Ok(WaitCondition::Deleted),
        _ => bail!("unrecognized condition: {text:?}"),
    }
}

impl WaitCondition {
    fn is_met(&self, object: &Value) -> anyhow::Result<bool> {
        Ok(match self {
            Self::Created => true,
            Self::Deleted => false,
            Self::Condition(name, expected) => {
                let output = items(object, &["status", "conditions"])
                    .iter()
                    .find(|c| c.str_at(&["type"]).is_some_and(|t| t.eq_ignore_ascii_case(name)));
                output
                    .and_then(|c| c.str_at(&["status"]))
                    .is_some_and(|status| status.eq_ignore_ascii_case(expected))
            }
            Self::Path(path, expected) => {
                let output = render_jsonpath(path, object)?;
                expected.as_ref().map_or(!output.is_empty(), |expected| output == *expected)
            }
        })
    }
}

/// Runs `wait`.
pub(crate) fn wait(args: &WaitArgs) -> anyhow::Result<()> {
    let condition = parse_wait_condition(&args.until)?;
    block_on(async {
        let session = Session::open(&args.target).await?;
        for (resource, name) in session.resolve_args(&args.objects).await? {
            let name = name.context("resource(s) were provided, but no name was specified")?;
            let timeout_error = || {
                anyhow::anyhow!(
                    "timed out waiting for the condition on {}/{name}",
                    kind_of(&resource).resource
                )
            };

            if condition == WaitCondition::Deleted {
                let key = Key::new(session.scope(&resource).namespace, name.clone());
                wait_for_deletion(&session, &kind_of(&resource), &key, "", Some(args.timeout))
                    .await?;
            } else {
                if condition != WaitCondition::Created {
                    session.get(&resource, &name).await?;
                }

                let waiting = watch_until(&session, &resource, &name, |object| {
                    object.map_or(Ok(None), |o| Ok(condition.is_met(o)?.then_some(())))
                });
                let waiting = async {
                    tokio::time::timeout(args.timeout, waiting)
                        .await
                        .map_err(|_| timeout_error())?
                };

                let key = findings::key(&session, &resource, &name);
                findings::explain_stalls(&session, key, waiting).await?;
            }

            outln!("{}/{name} condition met", qualified_singular(&resource));
        }

        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_conditions_are_parsed_and_evaluated() {
        assert_eq!(
            parse_wait_condition("condition=Ready").unwrap(),
            WaitCondition::Condition("Ready".into(), "True".into())
        );

        assert_eq!(
            parse_wait_condition("jsonpath={.a}=b").unwrap(),
            WaitCondition::Path("{.a}".into(), Some("b".into()))
        );

        assert!(parse_wait_condition("ready").is_err());
        let object = apimachinery::codec::json::parse(
            br#"{"status":{"phase":"Running","conditions":[{"type":"Ready","status":"True"}]}}"#,
        )
        .unwrap();

        for (text, want) in [
            ("condition=ready", true),
            ("condition=Ready=false", false),
            ("jsonpath={.status.phase}=Running", true),
            ("jsonpath={.status.phase}", true),
            ("jsonpath={.status.none}", false),
            ("create", true),
        ] {
            assert_eq!(
                parse_wait_condition(text).unwrap().is_met(&object).unwrap(),
                want,
                "{text}"
            );
        }
    }
}
