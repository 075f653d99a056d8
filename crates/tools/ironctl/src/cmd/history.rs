//! `ironclad history`, `undo` and `undelete`.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, bail};
use change_history::{
    Changes, Diff, DiffLine, History, HistoryError, OnConflict, Outcome, UndoPlan, diff_of,
    display_name, object_of,
};
use daemon::{Clock, block_on, outln};
use jiff::Timestamp;
use serde_json::json;
use shell::command;
use wire::apiserver::change::Operation;
use wire::apiserver::{Change, Gap, ListChangesRequest, ObjectKey, gap};

use crate::context::{ClusterFlags, Session, kind_of};
use crate::printers::{Table, escape_terminal};

/// Arguments of `history`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad history -A --since 1h         List what changed in the last hour
  ironclad history -n shop deploy/web    Show the changes of one object, with diffs
  ironclad history 4711                  Show one change
  ironclad history secret/db --purge     Erase the earlier values of a Secret

Shows the objects that you may read. Values and diffs need the verb 'history'.
Diffs hide the values of Secrets.")]
pub struct HistoryArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// What to show [default: everything in the namespace]
    #[arg(value_name = "KIND[/NAME] | ID")]
    objects: Vec<String>,
    /// List the changes of all namespaces and of cluster-scoped objects
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Show only changes within this time, such as 30m or 2d
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    since: Option<Duration>,
    /// Show at most this many of the newest changes, or 0 for all
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    limit: u32,
    /// Also list the changes of controllers and nodes [default for one object]
    #[arg(long)]
    all: bool,
    /// List only deletions, also those of controllers
    #[arg(long)]
    deleted: bool,
    /// Show diffs instead of a table [default for one object]
    #[arg(long, short = 'p', conflicts_with = "output")]
    diff: bool,
    /// Output format
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<OutputFormat>,
    /// Erase the history of one object on all API servers (administrators only)
    #[arg(long, requires = "objects", conflicts_with_all = ["all_namespaces", "since", "deleted"])]
    purge: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum OutputFormat {
    Table,
    Json,
}

/// The flags that `undo` and `undelete` share.
#[derive(Debug, clap::Args)]
struct ConfirmFlags {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Only show what would change
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Overwrite later changes of the same fields, and go on if some objects cannot be restored
    #[arg(long)]
    force: bool,
}

/// Arguments of `undo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad undo 4711                  Revert the change with this ID in 'ironclad history'
  ironclad undo -n shop deploy/web    Revert the last change that a user made to an object

Later changes of other fields are kept. The write is yours, and passes admission.")]
pub struct UndoArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// The change, or the object whose last change to revert
    #[arg(value_name = "ID | KIND/NAME", required = true)]
    objects: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmFlags,
}

/// Arguments of `undelete`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad history -A --deleted         List what can be brought back
  ironclad undelete -n shop pvc/data    Bring back a claim with the data of its local volume
  ironclad undelete namespace shop      Bring back a namespace (administrators only)")]
pub struct UndeleteArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// The deleted object
    #[arg(value_name = "KIND/NAME", required = true)]
    objects: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmFlags,
}

/// Returns the ID if that is what the arguments are.
fn as_id(arguments: &[String]) -> Option<i64> {
    let [argument] = arguments else { return None };
    argument.parse().ok().filter(|id| *id > 0)
}

/// Resolves arguments to one resource, and possibly one name.
async fn resolve(session: &Session, arguments: &[String]) -> anyhow::Result<ObjectKey> {
    let targets = session.resolve_args(arguments).await?;
    let [(discovered, name)] = targets.as_slice() else {
        bail!("expected one kind or one object, such as deployments or deploy/web");
    };

    let kind = kind_of(discovered);
    let namespace = session.scope(discovered).namespace;
    let name = name.clone().unwrap_or_default();
    Ok(ObjectKey { group: kind.group, resource: kind.resource, namespace, name })
}

async fn resolve_object(session: &Session, arguments: &[String]) -> anyhow::Result<ObjectKey> {
    let object = resolve(session, arguments).await?;
    anyhow::ensure!(!object.name.is_empty(), "name one object, such as deploy/web");
    Ok(object)
}

/// Keeps an API error as it is, so that it is printed in kubectl's format.
fn for_user(error: HistoryError) -> anyhow::Error {
    match error {
        HistoryError::Api(error) => error.into(),
        other => anyhow::anyhow!(escape_terminal(&other.to_string())),
    }
}

fn print(text: &str) {
    daemon::print_stdout(&escape_terminal(text));
}

/// Runs `history`.
pub(crate) fn history(args: &HistoryArgs) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        let history = History::new(session.channel());
        if args.purge {
            let object = resolve_object(&session, &args.objects).await?;
            let count = history.purge(object).await.map_err(for_user)?;
            anyhow::ensure!(
                count > 0,
                "this API server has no change of that object to purge. Check the name and the \
                 namespace"
            );
            outln!("Purged {count} change(s).");
            return Ok(());
        }

        let id = as_id(&args.objects);
        let mut object = match (id, args.objects.is_empty()) {
            (Some(_), _) => ObjectKey::default(),
            (None, true) => {
                ObjectKey { namespace: session.namespace.clone(), ..Default::default() }
            }
            (None, false) => resolve(&session, &args.objects).await?,
        };
        if args.all_namespaces {
            object.namespace.clear();
        }

        let is_single = id.is_some() || !object.name.is_empty();
        let shows_diffs = args.diff || (is_single && args.output.is_none());
        let since = args.since.and_then(|since| Clock::system().now().checked_sub(since).ok());
        let request = ListChangesRequest {
            object: Some(object.clone()),
            since_millis: since.map_or(0, Timestamp::as_millisecond),
            limit: args.limit,
            automatic: args.all || args.deleted || is_single,
            deletions: args.deleted,
            versions: shows_diffs,
            ..ListChangesRequest::default()
        };

        let listed = match id {
            Some(id) => history
                .get(id, None)
                .await
                .map(|change| Changes { changes: vec![change], gaps: Vec::new() }),
            None => history.list(request).await,
        };
        let listed = listed.map_err(for_user)?;

        let mut reasons = listed.changes.iter().map(|change| &change.unreadable);
        let missing_diff = reasons.find(|reason| !reason.is_empty()).cloned();
        print_changes(args, &object, listed, shows_diffs);
        match missing_diff {
            Some(reason) if shows_diffs => bail!(
                "cannot show all diffs: {}. For only the list, pass '-o table'",
                escape_terminal(&reason)
            ),
            _ => Ok(()),
        }
    })
}

fn print_changes(args: &HistoryArgs, object: &ObjectKey, mut listed: Changes, shows_diffs: bool) {
    // The newest change is last, where the terminal shows it.
    listed.changes.reverse();
    let Changes { changes, mut gaps } = listed;
    let is_cut = args.limit > 0 && changes.len() >= args.limit as usize;
    if let Some(oldest) = changes.first().filter(|_| is_cut) {
        gaps.retain(|gap| gap.until_millis >= oldest.time_millis);
    }

    if args.output == Some(OutputFormat::Json) {
        let changes: Vec<_> = changes.iter().map(change_to_json).collect();
        let gaps: Vec<_> = gaps.iter().map(gap_to_json).collect();
        return outln!("{:#}", json!({"changes": changes, "gaps": gaps}));
    }

    if changes.is_empty() {
        match object.namespace.as_str() {
            "" => eprintln!("No changes found that you may read."),
            namespace => eprintln!("No changes found in {namespace} namespace that you may read."),
        }
    } else if shows_diffs {
        print(&changes.iter().map(format_with_diff).collect::<Vec<_>>().join("\n"));
    } else {
        print(&format_table(&changes, args.all_namespaces));
    }

    gaps.iter().for_each(|gap| eprintln!("{}", describe_gap(gap)));
    if is_cut && as_id(&args.objects).is_none() {
        eprintln!("These are the newest {}. For more, raise --limit.", args.limit);
    }
}

fn timestamp(millis: i64) -> Timestamp {
    Timestamp::from_millisecond(millis).unwrap_or_default()
}

fn local_time(millis: i64) -> String {
    let zoned = timestamp(millis).to_zoned(jiff::tz::TimeZone::system());
    zoned.strftime("%Y-%m-%d %H:%M:%S").to_string()
}

fn verb(change: &Change) -> &'static str {
    match change.operation() {
        Operation::Create => "created",
        Operation::Update => "changed",
        Operation::Delete => "deleted",
        Operation::Purge => "purged the history of",
    }
}

fn format_table(changes: &[Change], shows_namespace: bool) -> String {
    const NAMESPACE_COLUMN: usize = 3;

    let header = ["ID", "TIME", "USER", "NAMESPACE", "OBJECT", "CHANGE"].map(str::to_owned);
    let rows = changes.iter().map(|change| {
        let what = match change.operation() {
            Operation::Update if !change.summary.is_empty() => &change.summary,
            Operation::Purge => "history purged",
            _ => verb(change),
        };
        let is_orphan = change.former_namespace && !object_of(change).namespace.is_empty();
        let note = if is_orphan { " (namespace deleted)" } else { "" };

        vec![
            change.id.to_string(),
            local_time(change.time_millis),
            change.user.clone(),
            object_of(change).namespace,
            display_name(change),
            format!("{what}{note}"),
        ]
    });

    let mut rows: Vec<Vec<String>> = std::iter::once(header.to_vec()).chain(rows).collect();
    if !shows_namespace {
        rows.iter_mut().for_each(|row| drop(row.remove(NAMESPACE_COLUMN)));
    }
    Table::default().format_rows(&rows)
}

/// Returns a line such as `Change 7 at 2026-12-31 14:02:11: ann (helm) changed secret/db in shop`.
fn headline(change: &Change) -> String {
    let Change { id, user, field_manager, .. } = change;
    let manager =
        if field_manager.is_empty() { String::new() } else { format!(" ({field_manager})") };
    let place = match object_of(change).namespace.as_str() {
        "" => String::new(),
        namespace if change.former_namespace => format!(" in the deleted namespace {namespace}"),
        namespace => format!(" in {namespace}"),
    };

    let time = local_time(change.time_millis);
    format!(
        "Change {id} at {time}: {user}{manager} {} {}{place}\n",
        verb(change),
        display_name(change)
    )
}

fn format_with_diff(change: &Change) -> String {
    match (change.unreadable.as_str(), change.summary.as_str()) {
        ("", _) => headline(change) + &format_diff(&diff_of(change)),
        (reason, "") => format!("{}  No diff: {reason}.\n", headline(change)),
        (_, summary) => format!("{}  {summary}\n", headline(change)),
    }
}

pub(super) fn format_diff(diff: &Diff) -> String {
    let format_line = |line: &DiffLine| match line {
        DiffLine::Removed(text) => format!("- {text}\n"),
        DiffLine::Added(text) => format!("+ {text}\n"),
        DiffLine::Context(text) => format!("  {text}\n"),
    };
    let hunks = diff.hunks.iter().map(|hunk| hunk.iter().map(format_line).collect::<String>());
    hunks.collect::<Vec<_>>().join("  ...\n")
}

fn describe_gap(gap: &Gap) -> String {
    let from = local_time(gap.from_millis);
    let until = local_time(gap.until_millis);

    match (gap.cause(), gap.from_millis) {
        (gap::Cause::NotRecorded, 0) => format!("The history begins at {until}."),
        (gap::Cause::NotRecorded, _) => format!(
            "warning: changes between {from} and {until} are missing, because this API server \
             could not record them"
        ),
        (gap::Cause::SizeLimit, _) => format!(
            "warning: changes before {until} were dropped to stay within \
             apiserver.history.max_size_mb"
        ),
        (gap::Cause::Restored, _) => {
            format!("warning: a restore at {until} reverted the changes after {from}")
        }
    }
}

fn change_to_json(change: &Change) -> serde_json::Value {
    let ObjectKey { group, resource, namespace, name } = object_of(change);
    json!({
        "id": change.id,
        "time": timestamp(change.time_millis),
        "operation": change.operation().as_str_name(),
        "group": group,
        "resource": resource,
        "kind": change.kind,
        "namespace": namespace,
        "name": name,
        "uid": change.uid,
        "user": change.user,
        "fieldManager": change.field_manager,
        "automatic": change.automatic,
        "formerNamespace": change.former_namespace,
        "summary": change.summary,
    })
}

fn gap_to_json(gap: &Gap) -> serde_json::Value {
    let from = (gap.from_millis > 0).then(|| timestamp(gap.from_millis));
    json!({"from": from, "until": timestamp(gap.until_millis), "cause": gap.cause().as_str_name()})
}

/// Runs `undo`.
pub(crate) fn undo(args: &UndoArgs) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;
        let history = History::new(session.channel());
        if let Some(id) = as_id(&args.objects) {
            let change = history.get(id, None).await.map_err(for_user)?;
            return run_undo(&history, &change, &args.confirm).await;
        }

        let object = resolve_object(&session, &args.objects).await?;
        let request = ListChangesRequest { object: Some(object), ..Default::default() };
        let change = latest_changes(&history, request).await?.into_iter().next();
        let change = change.context("the history has no change that a user made to this object")?;

        // Deleting needs more intent than naming the object.
        if change.operation() == Operation::Create {
            bail!(
                "{} has not changed since it was created. To delete it, run '{}'",
                display_name(&change),
                command!("ironclad undo {}", change.id)
            );
        }
        run_undo(&history, &change, &args.confirm).await
    })
}

/// Runs `undelete`.
pub(crate) fn undelete(args: &UndeleteArgs) -> anyhow::Result<()> {
    if let Some(id) = as_id(&args.objects) {
        bail!(
            "'undelete' takes an object, such as deploy/web. Run '{}'",
            command!("ironclad undo {}", id)
        );
    }

    block_on(async {
        let session = Session::open(&args.target).await?;
        let history = History::new(session.channel());
        let request = ListChangesRequest {
            object: Some(resolve_object(&session, &args.objects).await?),
            automatic: true,
            deletions: true,
            ..ListChangesRequest::default()
        };

        let deletions = latest_changes(&history, request).await?;
        let Some((newest, earlier)) = deletions.split_first() else {
            bail!(
                "the history has no deletion of this object, or none that you may see. Run \
                 'ironclad history -A --deleted' for a list"
            );
        };

        // The newest may be the deletion of an empty replacement, or of a half-restored namespace.
        for Change { id, time_millis, .. } in earlier {
            let time = local_time(*time_millis);
            eprintln!(
                "note: it was also deleted at {time}. For that one, run '{}'",
                command!("ironclad undo {}", id)
            );
        }
        run_undo(&history, newest, &args.confirm).await
    })
}

/// Returns a few of the selected changes with their versions, newest first.
async fn latest_changes(
    history: &History,
    request: ListChangesRequest,
) -> anyhow::Result<Vec<Change>> {
    const COUNT: u32 = 4;

    let request = ListChangesRequest { limit: COUNT, versions: true, ..request };
    Ok(history.list(request).await.map_err(for_user)?.changes)
}

/// Shows what undoing a change would do, asks, and does it.
async fn run_undo(history: &History, change: &Change, flags: &ConfirmFlags) -> anyhow::Result<()> {
    let on_conflict = if flags.force { OnConflict::Force } else { OnConflict::Fail };
    let plan = history.plan(change, on_conflict).await.map_err(for_user)?;

    print(&format!("{}\n{}\n", headline(change), format_plan(&plan)));
    if flags.dry_run {
        if matches!(&plan, UndoPlan::Undelete(undelete) if !undelete.rejected.is_empty()) {
            bail!("the dry run has failed for the objects above");
        }
        return Ok(());
    }
    if !flags.yes {
        ask_to_continue()?;
    }

    let result = match plan {
        UndoPlan::Revert { .. } => Some("reverted"),
        UndoPlan::Delete { .. } => Some("deleted"),
        UndoPlan::Undelete(_) => None,
    };
    let applied = history.apply(plan, |object, outcome| {
        let outcome = match outcome {
            Outcome::Restored => "restored".to_owned(),
            Outcome::RestoredWithNewAddresses => "restored with new addresses".to_owned(),
            Outcome::Exists => "unchanged: it exists".to_owned(),
            Outcome::Failed(error) => format!("FAILED: {error}"),
        };
        print(&format!("{} {outcome}\n", object.name));
    });
    applied.await.map_err(for_user)?;

    if let Some(result) = result {
        print(&format!("{} {result}\n", display_name(change)));
    }
    Ok(())
}

fn format_plan(plan: &UndoPlan) -> String {
    let undelete = match plan {
        UndoPlan::Revert { diff, .. } => {
            return format!("Undoing it changes:\n{}", format_diff(diff));
        }
        UndoPlan::Delete { diff, .. } => {
            return format!(
                "Undoing it DELETES the object and all it contains:\n{}",
                format_diff(diff)
            );
        }
        UndoPlan::Undelete(undelete) => undelete,
    };

    let mut text = match undelete.objects.as_slice() {
        [_] => format!("Undoing it creates:\n{}", format_diff(&undelete.diff)),
        objects => {
            let names: String =
                objects.iter().map(|object| format!("  {}\n", object.name)).collect();
            format!("Undoing it creates {} objects:\n{names}", objects.len())
        }
    };
    if !undelete.skipped.is_empty() {
        text += "These stay deleted:\n";
        text.extend(undelete.skipped.iter().map(|reason| format!("  {reason}\n")));
    }
    if !undelete.rejected.is_empty() {
        text +=
            "These fail their dry run, and come back only if they just lacked one of the others:\n";
        text.extend(undelete.rejected.iter().map(|reason| format!("  {reason}\n")));
    }
    text
}

pub(super) fn ask_to_continue() -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        bail!("nothing was changed, because there is no terminal to ask on. Add --yes");
    }

    eprint!("Continue? [y/N] ");
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;

    let is_confirmed = ["y", "yes"].contains(&answer.trim().to_lowercase().as_str());
    anyhow::ensure!(is_confirmed, "nothing was changed");
    Ok(())
}
