//! `ironclad access`: hands out, lists and revokes expiring credentials.

pub(super) mod confinement;
mod grants;
mod risks;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::{Client, Kind};
use daemon::{Clock, outln};
use host::cluster_info::API_VIP_KEY;
use host::connection::SelectedCluster;
use host::kubeconfig::export::TokenExport;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE, parse_cluster_info};
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;
use shell::command;

use self::grants::{Access, Grant, Grants, Role};
use self::risks::{Risk, Survey};
use crate::context::{ClusterFlags, Session};
use crate::printers::{Table, escape_terminal};

/// The API server issues no shorter token.
const MIN_LIFETIME: Duration = Duration::from_secs(600);
const MAX_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);

const TIME_FORMAT: &str = "%Y-%m-%d %H:%M UTC";

/// The subcommands of `access`.
#[derive(Debug, clap::Subcommand)]
pub enum AccessCommand {
    /// Print a kubeconfig for a colleague or a CI job
    #[command(after_help = "Examples:
  ironclad access grant ann --role viewer > ann.kubeconfig
  ironclad access grant ci --role deployer -n shop --expires 90d > ci.kubeconfig

Granting the same access again renews it, and revokes the earlier kubeconfig.")]
    Grant(GrantArgs),
    /// List who has access, and until when
    #[command(alias = "ls", mut_arg("namespace", |arg| arg.help("Show only the access that covers this namespace")))]
    List(ClusterFlags),
    /// Revoke a kubeconfig, and close its watches, logs and shells
    #[command(mut_arg("namespace", |arg| arg.help("Fail if the access is for another namespace")))]
    Revoke {
        /// The name that was granted access
        #[arg(value_parser = parse_name)]
        name: String,
        /// The cluster.
        #[command(flatten)]
        target: ClusterFlags,
    },
}

/// Arguments of `access grant`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("namespace", |arg| arg.help("Limit the access to this namespace, and create it if needed [default: the whole cluster]")))]
pub struct GrantArgs {
    /// The person or job, as the history will name it
    #[arg(value_parser = parse_name)]
    name: String,
    /// What the kubeconfig allows
    #[arg(long)]
    role: Role,
    /// How long the kubeconfig works
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = parse_lifetime)]
    expires: Duration,
    /// The API server as the other computer reaches it [default: the cluster's address]
    #[arg(long, value_name = "HOST[:PORT]")]
    server: Option<String>,
    /// Add a deployer although the namespace lets it reach the host, or gain further rights
    #[arg(long)]
    allow_host_access: bool,
    /// Grant a new name although bindings of your own name it already
    #[arg(long)]
    keep_bindings: bool,
    #[command(flatten)]
    target: ClusterFlags,
}

fn parse_name(text: &str) -> anyhow::Result<String> {
    ensure!(text != "default", "that name is reserved");
    ensure!(
        apimachinery::names::validate_dns_subdomain(text).is_empty(),
        "use lowercase letters, digits, '-' and '.'"
    );
    Ok(text.to_owned())
}

fn parse_lifetime(text: &str) -> anyhow::Result<Duration> {
    let lifetime = crate::parse_duration(text)?;
    ensure!((MIN_LIFETIME..=MAX_LIFETIME).contains(&lifetime), "it must be between 10m and 3650d");
    Ok(lifetime)
}

/// Runs `access`.
pub(crate) fn main(command: &AccessCommand) -> anyhow::Result<()> {
    daemon::block_on(async {
        match command {
            AccessCommand::Grant(args) => grant(args).await,
            AccessCommand::List(target) => list(target).await,
            AccessCommand::Revoke { name, target } => revoke(name, target).await,
        }
    })
}

async fn grant(args: &GrantArgs) -> anyhow::Result<()> {
    let name = &args.name;
    let access = Access::new(args.role, args.target.namespace.clone())?;
    ensure!(
        args.role == Role::Deployer || !args.allow_host_access,
        "--allow-host-access applies only to a deployer"
    );

    let session = Session::open(&args.target).await?;
    let client = &session.client;
    let cluster = args.target.selection().resolve()?;
    let server = match &args.server {
        Some(server) => server.clone(),
        None => default_server(client, &cluster).await?,
    };
    let export = TokenExport::new(&cluster.connection, cluster.local.as_ref(), &server)?;

    let grants = Grants::load(client).await?;
    let earlier = grants.find(name);
    earlier.check_replaceable_by(&access)?;
    ensure!(
        own_user_name(client).await? != grants::user_name(name),
        "a kubeconfig cannot replace itself. Use another administrator's, or another name"
    );
    if let Some(binding) = earlier.foreign_bindings.first() {
        ensure!(
            earlier.exists() || args.keep_bindings,
            "{binding} names {name}, perhaps for an earlier holder of that name. Delete it, choose \
             another name, or pass --keep-bindings to give this holder its rights too"
        );
    }
    crate::secret_output::prepare()?;

    match &access.namespace {
        Some(namespace) if args.role == Role::Deployer => {
            prepare_for_deployer(&session, namespace, &grants, args).await?;
        }
        Some(namespace) => confinement::ensure_namespace(client, namespace).await?,
        None => {}
    }

    earlier.delete(client).await?;
    if earlier.account.is_some() {
        eprintln!("The earlier kubeconfig of {name} no longer works.");
    }
    let issued = grants::issue(client, name, &access, args.expires).await?;

    daemon::print_stdout(&export.to_yaml(name, &issued.token, access.namespace.as_deref()));
    eprintln!("{name} is {access} until {}.", issued.expires.strftime(TIME_FORMAT));
    eprintln!("The kubeconfig connects to {}. Treat it like a password.", export.server());
    if is_loopback(export.server()) {
        eprintln!(
            "warning: other computers cannot reach that address. Name another with --server."
        );
    }
    warn_of_foreign_bindings(&earlier);
    Ok(())
}

/// Confines the namespace. Fails if that is not enough, unless the user accepts the risks.
async fn prepare_for_deployer(
    session: &Session,
    namespace: &str,
    grants: &Grants,
    args: &GrantArgs,
) -> anyhow::Result<()> {
    let report = |risks: &[Risk]| {
        if risks.is_empty() {
            return Ok(());
        }
        let description = risks::describe(namespace, risks);
        ensure!(
            args.allow_host_access,
            "{description}\nNo access was granted. Correct that, or choose another namespace. If you \
             trust {} as you do an administrator, pass --allow-host-access",
            args.name
        );
        eprintln!("warning: {description}");
        Ok(())
    };

    let survey = Survey::read(session, namespace, &grants.bindings).await?;
    let risks = survey.risks();
    report(&risks)?;

    confinement::ensure_namespace(&session.client, namespace).await?;
    if risks.iter().any(Risk::prevents_confinement) {
        return Ok(());
    }
    if !confinement::confine(&session.client, namespace).await? {
        return report(&[Risk::PodSecurityExempt]);
    }

    eprintln!("Namespace {namespace} rejects privileged pods and host paths, also yours.");
    eprintln!("It cannot use the host names of other namespaces, unless it shares them already.");
    for path in survey.linked_paths() {
        eprintln!("note: the deployer can read {}.", escape_terminal(&path.to_string_lossy()));
    }
    Ok(())
}

async fn own_user_name(client: &Client) -> anyhow::Result<String> {
    let body = json!(SelfSubjectReview::default()).to_string();
    let reply = client.create_raw(&Kind::of::<SelfSubjectReview>(), "", body.into()).await?;
    let review: SelfSubjectReview = serde_json::from_slice(&reply.json)?;
    Ok(review.status.and_then(|status| status.user_info?.username).unwrap_or_default())
}

fn is_loopback(server: &str) -> bool {
    host::address::parse_server(server).is_ok_and(|(host, _)| {
        host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    })
}

/// Returns the address that this command uses from another computer, or else the one for joining nodes.
async fn default_server(client: &Client, cluster: &SelectedCluster) -> anyhow::Result<String> {
    if cluster.local.is_none() && !is_loopback(&cluster.connection.server) {
        return Ok(cluster.connection.server.clone());
    }

    let info = client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO).await;
    let mut data = match info {
        Err(error) if error.is_not_found() => return Ok(cluster.connection.server.clone()),
        info => info?.data.unwrap_or_default(),
    };
    let published = parse_cluster_info(&data.remove("kubeconfig").unwrap_or_default());
    let server = published.context("cannot find the cluster's address. Pass --server")?.server;

    let (_, port) = host::address::parse_server(&server)?;
    let virtual_ip = data.get(API_VIP_KEY).filter(|address| !address.is_empty());
    Ok(virtual_ip.map_or(server, |address| format!("{}:{port}", host::address::url_host(address))))
}

fn warn_of_foreign_bindings(grant: &Grant<'_>) {
    for binding in &grant.foreign_bindings {
        eprintln!("warning: {binding} also names {}. This command does not manage it.", grant.name);
    }
}

async fn list(target: &ClusterFlags) -> anyhow::Result<()> {
    let session = Session::open(target).await?;
    let grants = Grants::load(&session.client).await?;
    let now = Clock::system().now();

    let mut rows =
        vec![["NAME", "ROLE", "NAMESPACE", "EXPIRES", "STATUS"].map(str::to_owned).to_vec()];
    let mut with_deployers = BTreeSet::new();
    for grant in grants.all() {
        let expires =
            grant.expires().map_or("-".to_owned(), |time| time.strftime(TIME_FORMAT).to_string());
        let row = |role: &str, namespace: &str| {
            [grant.name, role, namespace, &expires, grant.status(now)].map(str::to_owned).to_vec()
        };

        if grant.accesses().next().is_none() && target.namespace.is_none() {
            rows.push(row("-", "-"));
        }
        for Access { role, namespace } in grant.accesses() {
            if target.namespace.is_some() && namespace.is_some() && namespace != target.namespace {
                continue;
            }
            rows.push(row(role.name(), namespace.as_deref().unwrap_or("(all)")));
            if role == Role::Deployer {
                with_deployers.extend(namespace);
            }
        }
        warn_of_foreign_bindings(&grant);
    }

    if rows.len() == 1 {
        outln!("No access has been granted. See 'ironclad access grant --help'.");
    } else {
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }

    // An administrator may have added a risk since the grant.
    for namespace in with_deployers {
        let survey = Survey::read(&session, &namespace, &grants.bindings).await?;
        let mut risks = survey.risks();
        if !survey.is_confined() {
            risks.push(Risk::NotConfined);
        }
        if !risks.is_empty() {
            eprintln!("warning: {}", risks::describe(&namespace, &risks));
        }
    }
    Ok(())
}

async fn revoke(name: &str, target: &ClusterFlags) -> anyhow::Result<()> {
    let client = Session::open(target).await?.client;
    let grants = Grants::load(&client).await?;
    let grant = grants.find(name);
    grant.check_managed()?;
    ensure!(grant.exists(), "{name} has no access. See 'ironclad access list'");
    if target.namespace.is_some()
        && let Some(other) = grant.accesses().find(|access| access.namespace != target.namespace)
    {
        bail!(
            "{name} is {other}. To revoke that, run '{}'",
            command!("ironclad access revoke {}", name)
        );
    }

    grant.delete(&client).await?;
    outln!("Revoked the access of {name}.");

    warn_of_foreign_bindings(&grant);
    let mut remaining = Vec::new();
    for access in grant.accesses().filter(|access| access.role != Role::Viewer) {
        eprintln!(
            "note: as {access}, {name} could read Secrets and leave workloads or tokens behind. See \
             'ironclad history'."
        );
        let Some(namespace) = &access.namespace else { continue };
        for binding in grants.bindings.iter().filter(|binding| binding.empowers_pods_of(namespace))
        {
            remaining.push(format!(
                "{name} may still have the rights of {binding}, with a token of a ServiceAccount in \
                 {namespace}. Delete and recreate that ServiceAccount."
            ));
        }
    }

    ensure!(remaining.is_empty(), "{}", remaining.join("\n"));
    Ok(())
}
