//! `ironclad get`: prints resources as server-side tables, YAML, JSON, names or JSONPath.

use anyhow::bail;
use apimachinery::value::{Map, Value};
use client::client::Scope;
use daemon::outln;
use wire::apiserver::watch_event::Type;
use wire::apiserver::{Object, ResourceKind};

use crate::context::{ClusterFlags, Session, kind_of, parse_object, qualified_singular};
use crate::printers::{Table, render_jsonpath};
use daemon::block_on;

/// Arguments of `get`.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each bool is a command-line flag.
#[command(after_help = "Examples:
  ironclad get pods -o wide
  ironclad get deploy,svc -n hello
  ironclad get pod/web-0 -o yaml
  ironclad get nodes -o jsonpath='{.items[*].metadata.name}'
  ironclad get pods -A -l app=web -w")]
pub struct Args {
    #[command(flatten)]
    target: ClusterFlags,
    /// Resource types (comma-separated) followed by names, or TYPE/NAME pairs
    #[arg(required = true, value_name = "KIND [NAME…] | KIND/NAME…")]
    objects: Vec<String>,
    /// List objects across all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format: wide, yaml, json, name or jsonpath=TEMPLATE
    #[arg(long, short, value_name = "FORMAT", value_parser = parse_output_format)]
    output: Option<OutputFormat>,
    /// Filter by label selector, such as app=web,tier!=db
    #[arg(long, short = 'l', value_name = "SELECTOR", default_value = "")]
    selector: String,
    /// Filter by field selector, such as status.phase=Running
    #[arg(long, value_name = "SELECTOR", default_value = "")]
    field_selector: String,
    /// Watch for changes after listing
    #[arg(long, short)]
    watch: bool,
    /// Show labels as the last column
    #[arg(long)]
    show_labels: bool,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// Do not fail if a named object does not exist
    #[arg(long)]
    ignore_not_found: bool,
}

/// The output format.
#[derive(Debug, Clone, PartialEq)]
enum OutputFormat {
    Table { wide: bool },
    Json,
    Yaml,
    Name,
    Template(String),
}

/// Parses `--output` with the command line, so that other formats can be forwarded to kubectl.
fn parse_output_format(text: &str) -> anyhow::Result<OutputFormat> {
    Ok(match text {
        "wide" => OutputFormat::Table { wide: true },
        "json" => OutputFormat::Json,
        "yaml" => OutputFormat::Yaml,
        "name" => OutputFormat::Name,
        other => match other.strip_prefix("jsonpath=") {
            Some(template) => OutputFormat::Template(template.to_owned()),
            None => bail!(
                "unable to match a printer suitable for the output format {other:?}, allowed \
                 formats are: json,jsonpath,name,wide,yaml"
            ),
        },
    })
}

/// Runs `get`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let output = args.output.clone().unwrap_or(OutputFormat::Table { wide: false });
    block_on(async {
        let session = Session::open(&args.target).await?;
        let targets = session.resolve_args(&args.objects).await?;
        if args.watch {
            let [(resource, name)] = targets.as_slice() else {
                bail!("you may only specify a single resource type to watch");
            };
            return watch(args, &session, resource, name.as_deref(), &output).await;
        }

        let mut groups = Vec::<(ResourceKind, Vec<Object>)>::new();
        let mut is_single_object = false;
        for (resource, name) in targets {
            is_single_object = name.is_some() && args.objects.len() <= 2;
            let fetched =
                fetch_objects(args, &session, &resource, name.as_deref(), &output).await?;
            match groups.last_mut() {
                Some((last, objects)) if last.kind == resource.kind => objects.extend(fetched),
                _ => groups.push((resource, fetched)),
            }
        }

        print_objects(args, &session, &groups, is_single_object, &output)
    })
}

/// Builds the request scope. For table output, the server renders the cells and sends only the
/// labels of each object.
fn request_scope(
    args: &Args,
    session: &Session,
    resource: &ResourceKind,
    output: &OutputFormat,
) -> Scope {
    let mut scope = if args.all_namespaces { Scope::default() } else { session.scope(resource) };
    scope.labels.clone_from(&args.selector);
    scope.fields.clone_from(&args.field_selector);

    if matches!(output, OutputFormat::Table { .. }) {
        scope.cells = true;
        scope.projection = vec!["metadata.labels".to_owned()];
    }

    scope
}

async fn fetch_objects(
    args: &Args,
    session: &Session,
    resource: &ResourceKind,
    name: Option<&str>,
    output: &OutputFormat,
) -> anyhow::Result<Vec<Object>> {
    let scope = request_scope(args, session, resource, output);
    let Some(name) = name else {
        return Ok(session.client.list_raw(&kind_of(resource), &scope).await?.0);
    };

    match session.client.get_projected(&kind_of(resource), name, &scope).await {
        Ok(object) => Ok(vec![object]),
        Err(error) if error.is_not_found() && args.ignore_not_found => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Prints the objects, grouped by resource. If `is_single_object` is true, a lone object is printed
/// without a `List` around it.
fn print_objects(
    args: &Args,
    session: &Session,
    groups: &[(ResourceKind, Vec<Object>)],
    is_single_object: bool,
    output: &OutputFormat,
) -> anyhow::Result<()> {
    if let OutputFormat::Table { wide } = output {
        let non_empty: Vec<_> = groups.iter().filter(|(_, objects)| !objects.is_empty()).collect();
        if non_empty.is_empty() && !args.ignore_not_found {
            let namespaced =
                groups.iter().any(|(resource, _)| resource.namespaced) && !args.all_namespaces;
            let suffix = format!(" in {} namespace.", session.namespace);
            eprintln!("No resources found{}", if namespaced { &suffix } else { "" });
        }

        for (i, (resource, objects)) in non_empty.iter().enumerate() {
            if i > 0 {
                daemon::print_stdout(
                    "
",
                );
            }

            let printer = TablePrinter { args, resource, wide: *wide, prefixed: groups.len() > 1 };
            daemon::print_stdout(&printer.table(objects));
        }

        return Ok(());
    }

    let mut values = Vec::new();
    for (resource, objects) in groups {
        for object in objects {
            if *output == OutputFormat::Name {
                outln!("{}/{}", qualified_singular(resource), object.name);
            }
            values.push(parse_object(object)?);
        }
    }

    if *output == OutputFormat::Name {
        return Ok(());
    }

    let value = match values.pop() {
        Some(only) if is_single_object && values.is_empty() => only,
        last => to_list(values.into_iter().chain(last).collect()),
    };
    print_value(&value, output)
}

fn to_list(items: Vec<Value>) -> Value {
    let mut list = Value::Object(Map::default());
    list.set("apiVersion", "v1");
    list.set("items", Value::Array(items));
    list.set("kind", "List");
    list.set_at(&["metadata", "resourceVersion"], "");

    list
}

fn print_value(value: &Value, output: &OutputFormat) -> anyhow::Result<()> {
    match output {
        OutputFormat::Yaml => daemon::print_stdout(&String::from_utf8_lossy(
            &apimachinery::codec::yaml::encode(value),
        )),
        OutputFormat::Template(text) => daemon::print_stdout(&render_jsonpath(text, value)?),
        _ => {
            let mut out = Vec::new();
            let indent = serde_json::ser::PrettyFormatter::with_indent(b"    ");
            let mut writer = serde_json::Serializer::with_formatter(&mut out, indent);
            serde::Serialize::serialize(&serde_json::Value::from(value), &mut writer)?;
            outln!("{}", String::from_utf8_lossy(&out));
        }
    }

    Ok(())
}

/// Renders the objects of one resource as table rows.
struct TablePrinter<'a> {
    args: &'a Args,
    resource: &'a ResourceKind,
    wide: bool,
    /// Prefix names with their kind, because several kinds are listed.
    prefixed: bool,
}

impl TablePrinter<'_> {
    fn shows_namespace(&self) -> bool {
        self.args.all_namespaces && self.resource.namespaced
    }

    fn headings(&self) -> Vec<String> {
        let columns = self.resource.columns.iter().filter(|c| self.wide || !c.wide);
        let mut row: Vec<String> = columns.map(|c| c.name.to_uppercase()).collect();
        if self.shows_namespace() {
            row.insert(0, "NAMESPACE".to_owned());
        }
        if self.args.show_labels {
            row.push("LABELS".to_owned());
        }

        row
    }

    fn cells(&self, object: &Object) -> Vec<String> {
        let cells = object.cells.iter().zip(&self.resource.columns);
        let mut row: Vec<String> =
            cells.filter(|(_, c)| self.wide || !c.wide).map(|(cell, _)| cell.clone()).collect();

        if self.prefixed
            && let Some(first) = row.first_mut()
        {
            *first = format!("{}/{first}", qualified_singular(self.resource));
        }
        if self.shows_namespace() {
            row.insert(0, object.namespace.clone());
        }

        if self.args.show_labels {
            let labels: Vec<String> = parse_object(object)
                .map(|o| apimachinery::meta::labels(&o).map(|(k, v)| format!("{k}={v}")).collect())
                .unwrap_or_default();
            row.push(if labels.is_empty() { "<none>".to_owned() } else { labels.join(",") });
        }

        row
    }

    fn table(&self, objects: &[Object]) -> String {
        let mut lines = if self.args.no_headers { Vec::new() } else { vec![self.headings()] };
        lines.extend(objects.iter().map(|object| self.cells(object)));
        Table::default().format_rows(&lines)
    }
}

/// Prints the current objects and then every change, until interrupted.
async fn watch(
    args: &Args,
    session: &Session,
    resource: &ResourceKind,
    name: Option<&str>,
    output: &OutputFormat,
) -> anyhow::Result<()> {
    let mut scope = request_scope(args, session, resource, output);
    if let Some(name) = name {
        session.client.get_projected(&kind_of(resource), name, &scope).await?;
        scope.fields = format!("metadata.name={name}");
    }

    let mut table = Table::default();
    let printer = TablePrinter {
        args,
        resource,
        wide: *output == OutputFormat::Table { wide: true },
        prefixed: false,
    };

    // Buffer the initial list, so that its columns fit its widest row.
    let mut initial_rows = Some(Vec::new());
    let mut revision = 0;
    loop {
        let mut events = session.client.watch_raw(&kind_of(resource), &scope, revision).await?;
        while let Some(event) = events.message().await.map_err(client::Error::from)? {
            let event_type = event.r#type();
            let is_initial_done = event.initial_done;
            let object = event.object.unwrap_or_default();
            revision = revision.max(object.revision);

            let mut rows = Vec::new();
            match output {
                _ if event_type == Type::Bookmark => {}
                OutputFormat::Table { .. } => rows.push(printer.cells(&object)),
                OutputFormat::Name => {
                    outln!("{}/{}", qualified_singular(resource), object.name)
                }
                _ => print_value(&parse_object(&object)?, output)?,
            }

            if let Some(buffered) = &mut initial_rows {
                buffered.append(&mut rows);
                if !is_initial_done {
                    continue;
                }
                if matches!(output, OutputFormat::Table { .. }) && !args.no_headers {
                    rows.push(printer.headings());
                }

                rows.append(&mut initial_rows.take().unwrap_or_default());
            }

            daemon::print_stdout(&table.format_rows(&rows));
        }
    }
}
