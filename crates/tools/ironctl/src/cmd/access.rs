//! `ironclad access`: creates, lists and deletes `AccessGrant`s, and prints a kubeconfig for a new one.

use std::time::Duration;

use access_grants::objects::{self, GrantObjects};
use access_grants::survey::Survey;
use anyhow::{Context as _, bail, ensure};
use apimachinery::Subresource;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser as _};
use client::client::{DeleteOptions, Scope};
use client::{Client, Key, Kind};
use collect_btree::CollectBTree as _;
use daemon::{Clock, outln};
use host::cluster_info::API_VIP_KEY;
use host::connection::SelectedCluster;
use host::kubeconfig::export::TokenExport;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE, parse_cluster_info};
use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenRequest};
use k8s_openapi::api::core::v1::{ConfigMap, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::AccessGrant;
use kinds::access_grant::{AccessGrantSpec, GrantPhase, MAX_RISKS, NAMESPACE, Role};
use serde_json::json;
use shell::command;
use tenancy::rbac::Binding;

use crate::context::{ClusterFlags, Session};
use crate::printers::{Table, escape_terminal};

/// How long the cluster may take to carry out a grant, and how often that is checked.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    #[arg(long, value_parser = role_parser())]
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

fn role_parser() -> impl clap::builder::TypedValueParser<Value = Role> {
    let roles = PossibleValuesParser::new([
        PossibleValue::new("viewer").help("Read objects and logs, but no Secrets"),
        PossibleValue::new("deployer").help("Deploy to one namespace, without access to the hosts"),
        PossibleValue::new("admin")
            .alias("administrator")
            .help("Do anything, including as root on the hosts"),
    ]);
    roles.map(|name| match &*name {
        "viewer" => Role::Viewer,
        "deployer" => Role::Deployer,
        _ => Role::Admin,
    })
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
    let mut spec = AccessGrantSpec {
        role: args.role,
        namespace: args.target.namespace.clone(),
        expiration_time: (Clock::system().now() + args.expires).into(),
        allow_host_access: args.allow_host_access,
        keep_bindings: args.keep_bindings,
        adopted_account_uid: None,
    };
    spec.validate()?;

    let session = Session::open(&args.target).await?;
    let client = &session.client;
    let cluster = args.target.selection().resolve()?;
    let server = match &args.server {
        Some(server) => server.clone(),
        None => default_server(client, &cluster).await?,
    };
    let export = TokenExport::new(&cluster.connection, cluster.local.as_ref(), &server)?;

    // The cluster checks the new grant too, but by then the earlier one is revoked.
    let earlier = read_grants(client).await?.into_iter().find(|grant| grant.name() == name);
    let objects = GrantObjects::read(client, name).await?;
    if let Some(earlier) = &earlier {
        check_renewal(earlier, &spec)?;
        spec.keep_bindings |= earlier.status.phase != GrantPhase::Denied;
    }
    ensure!(
        own_user_name(client).await? != format!("system:serviceaccount:{NAMESPACE}:{name}"),
        "a kubeconfig cannot replace itself. Use another administrator's, or another name"
    );
    if let Some(reason) = objects.obstacle(&spec) {
        bail!(reason);
    }
    let survey = check_deployer(&session, &spec, &objects).await?;

    let metadata = ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() };
    let wanted = AccessGrant { metadata, spec, status: Default::default() };
    match client.dry_run().create(&wanted).await {
        Err(error) if !error.is_already_exists() => return Err(error.into()),
        _ => crate::secret_output::prepare()?,
    }

    delete(client, earlier.as_ref(), &objects).await?;
    if earlier.is_some_and(|grant| grant.status.phase == GrantPhase::Active) {
        eprintln!("The earlier kubeconfig of {name} no longer works.");
    }
    let created = client.create(&wanted).await?;
    let token = issue_token(client, &created, args.expires).await?;

    let spec = &created.spec;
    daemon::print_stdout(&export.to_yaml(name, &token.text, spec.namespace.as_deref()));
    if let Some(namespace) = spec.deployed_namespace()
        && !spec.allow_host_access
    {
        eprintln!("Namespace {namespace} rejects privileged pods and host paths, also yours.");
    }
    for path in survey.linked_paths() {
        eprintln!("note: the deployer can read {}.", escape_terminal(&path.to_string_lossy()));
    }

    eprintln!("{name} is {spec} until {}.", token.expires.strftime(TIME_FORMAT));
    eprintln!("The kubeconfig connects to {}. Treat it like a password.", export.server());
    if is_loopback(export.server()) {
        eprintln!(
            "warning: other computers cannot reach that address. Name another with --server."
        );
    }
    warn_of_foreign_bindings(&objects);
    Ok(())
}

async fn read_grants(client: &Client) -> anyhow::Result<Vec<AccessGrant>> {
    match client.list(&Scope::default()).await {
        Err(error) if error.is_not_found() => {
            bail!("the cluster is older than this command. Upgrade it")
        }
        listed => Ok(listed?.0),
    }
}

/// Fails if the new grant would take other access away.
fn check_renewal(earlier: &AccessGrant, wanted: &AccessGrantSpec) -> anyhow::Result<()> {
    let spec = &earlier.spec;
    let has_ended = matches!(earlier.status.phase, GrantPhase::Denied | GrantPhase::Revoked);
    ensure!(
        has_ended || (spec.role == wanted.role && spec.namespace == wanted.namespace),
        "{} is already {spec}. Choose another name, or first run '{}'",
        earlier.name(),
        command!("ironclad access revoke {}", earlier.name())
    );
    Ok(())
}

/// Fails if a deployer could leave its namespace, unless the user accepts that.
async fn check_deployer(
    session: &Session,
    spec: &AccessGrantSpec,
    objects: &GrantObjects,
) -> anyhow::Result<Survey> {
    let Some(namespace) = spec.deployed_namespace() else { return Ok(Survey::default()) };
    let survey = Survey::read(&session.client, &session.channel(), namespace).await?;

    let risks = survey.risks(&objects.all_bindings);
    if !risks.is_empty() {
        let description =
            describe_risks(namespace, risks.iter().map(|risk| risk.explain(namespace)));
        ensure!(
            spec.allow_host_access,
            "{description}\nNo access was granted. Correct that, or choose another namespace. If you trust {} as \
             you do an administrator, pass --allow-host-access",
            objects.name
        );
        eprintln!("warning: {description}");
    }
    Ok(survey)
}

fn describe_risks(namespace: &str, risks: impl ExactSizeIterator<Item = String>) -> String {
    let hidden = risks.len().saturating_sub(MAX_RISKS);
    let mut lines = vec![format!(
        "a deployer of namespace {namespace} could reach the host or gain further rights:"
    )];
    lines.extend(risks.take(MAX_RISKS).map(|risk| format!("  - {risk}")));
    if hidden > 0 {
        lines.push(format!("  - And {hidden} more."));
    }
    lines.join("\n")
}

/// Deletes a grant, and then its objects, so that its tokens stop working without the garbage collector.
async fn delete(
    client: &Client,
    grant: Option<&AccessGrant>,
    objects: &GrantObjects,
) -> anyhow::Result<()> {
    let mut targets = Vec::from_iter(grant.map(|grant| {
        let address = (Kind::of::<AccessGrant>(), Key::from_meta(&grant.metadata));
        (address, grant.metadata.uid.clone().unwrap_or_default())
    }));
    targets.extend(
        objects
            .managed()
            .map(|object| (objects::address(object), apimachinery::meta::uid(object).to_owned())),
    );

    for ((kind, key), uid) in targets {
        match client
            .delete_raw(&kind, &key, DeleteOptions { uid, ..DeleteOptions::default() })
            .await
        {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

struct Token {
    text: String,
    /// The API server may have shortened the requested lifetime.
    expires: jiff::Timestamp,
}

async fn issue_token(
    client: &Client,
    grant: &AccessGrant,
    lifetime: Duration,
) -> anyhow::Result<Token> {
    wait_until_active(client, grant).await?;
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": lifetime.as_secs()},
    });
    let key = Key::new(NAMESPACE, grant.name());
    let reply =
        client.post::<ServiceAccount, _, TokenRequest>(&key, Subresource::Token, &request).await?;

    // Another grant may have taken the name meanwhile, and the token would have its role.
    wait_until_active(client, grant).await?;
    let token = reply.status.and_then(|status| {
        Some(Token { text: status.token?, expires: status.expiration_timestamp?.0 })
    });
    token.context("the API server has issued no token")
}

async fn wait_until_active(client: &Client, grant: &AccessGrant) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + ACTIVATION_TIMEOUT;
    loop {
        let AccessGrant { metadata, spec, status } = client.get("", grant.name()).await?;
        ensure!(
            metadata.uid == grant.metadata.uid,
            "another grant has taken the name {}",
            grant.name()
        );

        let cause = match (status.phase, spec.deployed_namespace()) {
            (GrantPhase::Active, _) => return Ok(()),
            (GrantPhase::Pending, _) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            (_, Some(namespace)) if !status.risks.is_empty() => {
                describe_risks(namespace, status.risks.into_iter())
            }
            (GrantPhase::Expired, _) => {
                "the clocks of this computer and of the cluster differ".to_owned()
            }
            _ if status.message.is_empty() => {
                "no host agent carries it out. See 'ironclad status'".to_owned()
            }
            _ => status.message,
        };
        bail!("no kubeconfig was issued, because the grant is {}: {cause}", status.phase);
    }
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

fn warn_of_foreign_bindings(objects: &GrantObjects) {
    for binding in objects.foreign_bindings() {
        eprintln!(
            "warning: {binding} also names {}. This command does not manage it.",
            objects.name
        );
    }
}

async fn list(target: &ClusterFlags) -> anyhow::Result<()> {
    let session = Session::open(target).await?;
    let mut grants = read_grants(&session.client).await?;
    grants.retain(|grant| {
        target.namespace.is_none()
            || grant.spec.namespace.is_none()
            || grant.spec.namespace == target.namespace
    });
    let Some(first) = grants.first() else {
        outln!("No access has been granted. See 'ironclad access grant --help'.");
        return Ok(());
    };

    let mut objects = GrantObjects::read(&session.client, first.name()).await?;
    let mut rows =
        vec![["NAME", "ROLE", "NAMESPACE", "EXPIRES", "STATUS"].map(str::to_owned).to_vec()];
    for grant in &grants {
        rows.push(vec![
            grant.name().to_owned(),
            grant.spec.role.to_string(),
            grant.spec.namespace.clone().unwrap_or("(all)".to_owned()),
            grant.spec.expiration_time.0.strftime(TIME_FORMAT).to_string(),
            grant.status.phase.to_string().to_lowercase(),
        ]);
        grant.name().clone_into(&mut objects.name);
        warn_of_foreign_bindings(&objects);
    }
    daemon::print_stdout(&Table::default().format_rows(&rows));

    // The risks in a status are up to ten minutes old.
    let active = grants.iter().filter(|grant| grant.status.phase == GrantPhase::Active);
    for namespace in active.filter_map(|grant| grant.spec.deployed_namespace()).collect_set() {
        let survey = Survey::read(&session.client, &session.channel(), namespace).await?;
        let mut risks = survey.risks(&objects.all_bindings);
        risks.extend(survey.lack_of_confinement());
        if !risks.is_empty() {
            eprintln!(
                "warning: {}",
                describe_risks(namespace, risks.iter().map(|risk| risk.explain(namespace)))
            );
        }
    }
    Ok(())
}

async fn revoke(name: &str, target: &ClusterFlags) -> anyhow::Result<()> {
    let client = Session::open(target).await?.client;
    let grant = read_grants(&client).await?.into_iter().find(|grant| grant.name() == name);
    let objects = GrantObjects::read(&client, name).await?;
    ensure!(
        grant.is_some() || objects.managed().next().is_some(),
        "{name} has no access. See 'ironclad access list'"
    );

    let spec = grant.as_ref().map(|grant| &grant.spec);
    if let Some(spec) = spec
        && target.namespace.is_some()
        && spec.namespace != target.namespace
    {
        bail!(
            "{name} is {spec}. To revoke that, run '{}'",
            command!("ironclad access revoke {}", name)
        );
    }

    delete(&client, grant.as_ref(), &objects).await?;
    outln!("Revoked the access of {name}.");
    warn_of_foreign_bindings(&objects);

    let Some(spec) = spec.filter(|spec| spec.role != Role::Viewer) else { return Ok(()) };
    eprintln!(
        "note: as {spec}, {name} could read Secrets and leave workloads or tokens behind. See 'ironclad history'."
    );
    let Some(namespace) = &spec.namespace else { return Ok(()) };

    let empowering = objects
        .all_bindings
        .iter()
        .map(Binding)
        .filter(|binding| binding.empowers_pods_of(namespace));
    let remaining = Vec::from_iter(empowering.map(|binding| {
        format!(
            "{name} may still have the rights of {binding}, with a token of a ServiceAccount in {namespace}. Delete \
             and recreate that ServiceAccount."
        )
    }));
    ensure!(remaining.is_empty(), "{}", remaining.join("\n"));
    Ok(())
}
