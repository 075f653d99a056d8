//! `ironclad why`: shows the root cause of what is wrong with an object, a connection or the
//! cluster. The API server's `Diagnosis` service does the analysis.

mod json;
mod scheduling;
mod url;

use anyhow::{Context as _, bail};
use daemon::{block_on, outln};
use tonic::Code;
use wire::apiserver::{self as pb, ResourceKind};

use crate::context::{ClusterFlags, Session, kind_of};
use crate::findings;

/// The resources in which a name without a kind is looked up, in this order.
const SEARCHED_RESOURCES: &[&str] = &[
    "pods",
    "deployments",
    "statefulsets",
    "daemonsets",
    "cronjobs",
    "jobs",
    "services",
    "ingresses",
    "persistentvolumeclaims",
    "nodes",
    "namespaces",
];

/// Arguments of `why`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  ironclad why                                List everything that needs attention
  ironclad why -n shop deploy/cart            Explain one object
  ironclad why --from web-0 --to cart.shop:80 Trace a connection
  ironclad why https://shop.example/api       Send a request, and show where it stops
  ironclad why web-0 --scheduling             Show how the scheduler rates each node

Reads the cluster with your permissions and changes nothing.")]
pub struct Args {
    #[command(flatten)]
    target: ClusterFlags,
    /// The objects to explain [default: all that need attention, in all namespaces unless -n is set]
    #[arg(value_name = "KIND/NAME… | KIND [NAME…] | NAME | URL")]
    objects: Vec<String>,
    /// List the problems of all namespaces, or fail if that is forbidden
    #[arg(long, short = 'A', conflicts_with_all = ["objects", "from"])]
    all_namespaces: bool,
    /// Trace a connection from this pod, or from a pod of this workload
    #[arg(long, value_name = "POD | KIND/NAME", requires = "to", conflicts_with = "objects")]
    from: Option<String>,
    /// The Service to connect to, named as the pod would name it
    #[arg(long, value_name = "SERVICE[.NAMESPACE]:PORT[/PROTOCOL]", requires = "from")]
    to: Option<String>,
    /// Show the scheduler's filter results and scores for a pod
    #[arg(long, requires = "objects", conflicts_with_all = ["output", "exit_code"])]
    scheduling: bool,
    /// Output format [default: text]
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<OutputFormat>,
    /// Exit with 1 unless everything that was checked is healthy
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum OutputFormat {
    Json,
    Yaml,
}

/// A result in both of its forms.
struct Output {
    text: String,
    json: serde_json::Value,
    is_healthy: bool,
}

/// Runs `why`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    block_on(async {
        let session = Session::open(&args.target).await?;

        let is_url = matches!(&args.objects[..], [word] if word.starts_with("http://") || word.starts_with("https://"));
        let output = match (&args.from, &args.to) {
            (Some(from), Some(to)) => trace_connection(&session, from, to).await?,
            _ if is_url => {
                let url = &args.objects[0];
                trace_output(&url::trace(&session, url).await?, &format!("this computer to {url}"))
            }
            _ if args.scheduling => return scheduling::explain(&session, &args.objects).await,
            _ if args.objects.is_empty() => list_problems(&session, args).await?,
            _ => diagnose_objects(&session, &args.objects).await?,
        };

        match args.output {
            None => daemon::print_stdout(&output.text),
            Some(OutputFormat::Json) => outln!("{:#}", output.json),
            Some(OutputFormat::Yaml) => {
                let value = apimachinery::value::Value::from(output.json);
                let yaml = apimachinery::codec::yaml::encode(&value);
                daemon::print_stdout(&String::from_utf8_lossy(&yaml));
            }
        }

        if args.exit_code && !output.is_healthy {
            bail!("not everything is healthy");
        }
        Ok(())
    })
}

async fn list_problems(session: &Session, args: &Args) -> anyhow::Result<Output> {
    let list = async |namespace: &str| {
        let request = pb::ListProblemsRequest { namespace: namespace.to_owned() };
        session.diagnosis_client().list_problems(request).await
    };

    let chosen = args.target.namespace.as_deref().filter(|_| !args.all_namespaces);
    let mut namespace = chosen.unwrap_or_default();
    if !namespace.is_empty() {
        require_namespace(session, namespace).await?;
    }
    let mut reply = list(namespace).await;

    // A user without cluster-wide access gets the namespace of their context.
    let is_forbidden = reply.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied);
    if is_forbidden && chosen.is_none() && !args.all_namespaces {
        namespace = &session.namespace;
        reply = list(namespace).await;
    }

    let reply = reply.map_err(findings::call_error)?.into_inner();
    Ok(Output {
        text: findings::format_problems(&reply, namespace),
        json: json::problems(&reply),
        is_healthy: reply.findings.is_empty(),
    })
}

/// Fails for a misspelled namespace, which would otherwise look free of problems.
async fn require_namespace(session: &Session, name: &str) -> anyhow::Result<()> {
    let namespaces = kind_of(&session.resolve_resource("namespaces").await?);
    match session.client.get_raw(&namespaces, "", name).await {
        Err(error) if error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

async fn diagnose_objects(session: &Session, arguments: &[String]) -> anyhow::Result<Output> {
    let targets = match arguments {
        [word] if !word.contains('/') => resolve_word(session, word).await?,
        _ => session.resolve_args(arguments).await?,
    };

    let mut replies = Vec::new();
    for (resource, name) in &targets {
        if let Some(name) = name {
            let reply = findings::diagnose(session, findings::key(session, resource, name)).await;
            replies.push(reply.map_err(findings::call_error)?);
            continue;
        }

        let (objects, _) =
            session.client.list_raw(&kind_of(resource), &session.scope(resource)).await?;
        for object in objects {
            match findings::diagnose(session, findings::key(session, resource, &object.name)).await
            {
                Err(status) if status.code() == Code::NotFound => {}
                reply => replies.push(reply.map_err(findings::call_error)?),
            }
        }
    }

    if replies.is_empty() {
        eprintln!("No resources found in {} namespace.", session.namespace);
    }

    let mut items: Vec<_> = replies.iter().map(json::diagnosis).collect();
    let is_single = matches!(targets[..], [(_, Some(_))]);
    Ok(Output {
        text: replies.iter().map(findings::format_diagnosis).collect::<Vec<_>>().join("\n"),
        json: if is_single { items.remove(0) } else { serde_json::json!({"items": items}) },
        is_healthy: replies.iter().all(|reply| reply.health() == pb::Health::Healthy),
    })
}

/// Resolves a single word, which is the name of an object or else a resource type.
async fn resolve_word(
    session: &Session,
    word: &str,
) -> anyhow::Result<Vec<(ResourceKind, Option<String>)>> {
    for resource in SEARCHED_RESOURCES {
        let resource = session.resolve_resource(resource).await?;
        if session.get(&resource, word).await.is_ok() {
            return Ok(vec![(resource, Some(word.to_owned()))]);
        }
    }

    match session.resolve_args(&[word.to_owned()]).await {
        Ok(targets) => Ok(targets),
        // Let the server say that there is no such pod, or that it is forbidden.
        Err(_) => session.resolve_args(&[format!("pods/{word}")]).await,
    }
}

async fn trace_connection(session: &Session, from: &str, to: &str) -> anyhow::Result<Output> {
    let destination = parse_destination(to)?;
    let pod = session.resolve_pod(&[from.to_owned()]).await?;
    let pod = apimachinery::meta::name(&pod).to_owned();

    let route = format!("{}/{pod} to {to}", session.namespace);
    let request =
        pb::TraceConnectionRequest { namespace: session.namespace.clone(), pod, ..destination };
    let reply = session.diagnosis_client().trace_connection(request).await;
    let reply = reply.map_err(findings::call_error)?.into_inner();

    Ok(trace_output(&reply, &route))
}

fn trace_output(reply: &pb::TraceConnectionReply, route: &str) -> Output {
    Output {
        text: findings::format_trace(reply, route),
        json: json::trace(reply),
        is_healthy: reply.health() == pb::Health::Healthy,
    }
}

/// Parses `HOST[:PORT[/PROTOCOL]]`. The host may also be `svc/NAME` or `NAMESPACE/NAME`.
fn parse_destination(text: &str) -> anyhow::Result<pb::TraceConnectionRequest> {
    let (host, port) = text.rsplit_once(':').unwrap_or((text, ""));
    let (port, protocol) = port.split_once('/').unwrap_or((port, ""));

    let host = match host.trim_matches(['[', ']']).split('/').collect::<Vec<_>>()[..] {
        _ if text.contains("://") => None,
        [name] | ["svc" | "service" | "services", name] => Some(name.to_owned()),
        ["pod" | "pods" | "deploy" | "deployment", _] => None,
        [namespace, name] => Some(format!("{name}.{namespace}")),
        _ => None,
    };
    let host = host.filter(|host| !host.is_empty()).with_context(|| {
        format!(
            "invalid destination {text:?}: name a Service and port, such as web:80 or web.shop:http"
        )
    })?;

    let protocol = protocol.to_uppercase();
    Ok(pb::TraceConnectionRequest { host, port: port.to_owned(), protocol, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_parsed() {
        for (text, expected) in [
            ("web", "web||"),
            ("svc/web:80", "web|80|"),
            ("shop/web:http", "web.shop|http|"),
            ("dns.infra:53/udp", "dns.infra|53|UDP"),
            ("[fd00::a]:53", "fd00::a|53|"),
        ] {
            let parsed = parse_destination(text).unwrap();
            assert_eq!([parsed.host, parsed.port, parsed.protocol].join("|"), expected);
        }

        for text in [":80", "http://web", "pod/web:80", "a/b/c:80"] {
            assert!(parse_destination(text).is_err(), "{text}");
        }
    }
}
