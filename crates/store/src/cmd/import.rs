//! `ironclad-store import`: migrates a running etcd into a new store, using only its API.
//!
//! All keys are read at the revision of the first response. Leases and users have no history, so
//! they are read after the keys. Each key's lease is then either known or known to have expired.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use daemon::Channel;
use daemon::net::tls::{ClientTls, TlsFiles};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};
use wire::etcdserverpb::auth_client::AuthClient;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthUserAddRequest, AuthUserGetRequest, AuthUserGrantRoleRequest,
    AuthUserListRequest, AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    RangeRequest, RangeResponse, StatusRequest,
};
use wire::mvccpb::event::EventType;
use wire::mvccpb::{Event, KeyValue};

use crate::apply::StateMachine;
use crate::auth::password::{self, SALT_BYTES};
use crate::auth::{AuthStore, ROOT};
use crate::cmd::snapshot;
use crate::entry::EntryId;
use crate::membership::bootstrap;
use crate::mvcc::lease::TTL_S_MIN;
use crate::mvcc::record::MvccMetadata;
use crate::mvcc::{MvccStore, Revision};
use crate::proposal::{AuthChange, AuthOp};

/// Default revision bump. With 1, an up-to-date watcher resumes without a gap, and any other gets a
/// compaction error.
const DEFAULT_REVISION_BUMP: i64 = 1;

/// Target size of a page of keys, in bytes.
const PAGE_BYTES: usize = 4 << 20;

/// Maximum size of a response, in bytes.
const PAGE_BYTES_MAX: usize = 256 << 20;

/// Key limit of the first page.
const FIRST_PAGE_KEYS: i64 = 64;
const PAGE_KEYS_MAX: i64 = 1000;

/// Factor by which the key count may grow after a page, and by which it shrinks after an oversized one.
const PAGE_RESIZE_FACTOR: i64 = 4;

/// Number of keys between progress messages.
const PROGRESS_INTERVAL_KEYS: usize = 50_000;

/// Number of concurrent lease lookups.
const LEASE_CONCURRENCY: usize = 32;

/// etcd's error message when authentication is disabled.
const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
const HELP: &str = "usage: ironclad-store import --from URL[,URL] [--cacert FILE] [--cert FILE --key \
     FILE]\n                             [--user NAME --password-file FILE] \
     [--without-passwords] [--raise N] [SETTINGS]\n\nCreate a new store in data_dir from the \
     keys, leases, users and roles of a running etcd.\n\nSETTINGS are --config FILE and --set \
     KEY=VALUE, as for the daemon. Keys keep their revisions and versions. Earlier\nhistory is \
     compacted, and the store's revision is raised by N (default 1). Stop all writers first: \
     later writes are not\nimported. Only the password of NAME is preserved. Pass \
     --without-passwords to confirm that other users need new ones.";

type SourceChannel = InterceptedService<Channel, TokenInterceptor>;

/// The parsed command line.
#[derive(Debug, Default, PartialEq)]
struct ImportArgs {
    source_urls: Vec<String>,
    tls_files: TlsFiles,
    user: String,
    password_file: String,
    without_passwords: bool,
    revision_bump: Option<i64>,
    settings: Vec<String>,
}

/// Runs the `import` subcommand.
///
/// # Errors
/// Fails if the arguments are invalid, the source cannot be read, or disk I/O fails.
pub fn run(args: &[String]) -> anyhow::Result<()> {
    let args = parse(args)?;
    let config = snapshot::load_config(&args.settings)?;

    // Members imported separately would start with different states.
    ensure!(
        config.initial_members()?.len() == 1,
        "initial_cluster names several members: import into one, then add the others to it"
    );

    let dir = config.data_dir.as_path();
    snapshot::prepare_data_dir(dir)?;

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let (source_id, applied) = runtime.block_on(read_source(&args))?;
    let revision = snapshot::create_store(
        &config,
        source_id,
        applied,
        args.revision_bump.unwrap_or(DEFAULT_REVISION_BUMP),
    )?;
    println!("imported to {} at revision {revision}", dir.display());

    Ok(())
}

fn parse(args: &[String]) -> anyhow::Result<ImportArgs> {
    let mut parsed = ImportArgs::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let (flag, inline_value) =
            arg.split_once('=').map_or((arg.as_str(), None), |(f, v)| (f, Some(v)));
        let mut value = || {
            let next = inline_value.map(str::to_owned).or_else(|| rest.next().cloned());
            next.with_context(|| format!("{flag} needs a value"))
        };

        match flag {
            "--from" => parsed.source_urls = bootstrap::parse_urls(&value()?).context("--from")?,
            "--cacert" => parsed.tls_files.ca = Some(value()?.into()),
            "--cert" => parsed.tls_files.cert = Some(value()?.into()),
            "--key" => parsed.tls_files.key = Some(value()?.into()),
            "--user" => parsed.user = value()?,
            "--password-file" => parsed.password_file = value()?,
            "--without-passwords" => parsed.without_passwords = true,
            "--raise" => {
                let bump = value()?;
                let bump = bump.parse().ok().filter(|bump: &i64| *bump >= 1);
                parsed.revision_bump =
                    Some(bump.context("--raise must be an integer of at least 1")?);
            }
            "--config" | "--plan" | "--set" => parsed.settings.extend([flag.to_owned(), value()?]),
            _ => bail!("{HELP}"),
        }
    }

    ensure!(!parsed.source_urls.is_empty(), "{HELP}");
    ensure!(
        parsed.user.is_empty() == parsed.password_file.is_empty(),
        "--user and --password-file go together"
    );

    let uses_tls = parsed.source_urls.iter().any(|url| url.starts_with("https://"));
    ensure!(!uses_tls || parsed.tls_files.ca.is_some(), "--from has https, so --cacert is needed");
    Ok(parsed)
}

/// Reads all keys, leases, users and roles from the source.
async fn read_source(args: &ImportArgs) -> anyhow::Result<(EntryId, StateMachine)> {
    let channel = connect_any(&args.source_urls, args.tls_files.client()?.as_ref()).await?;

    let password = match args.password_file.as_str() {
        "" => String::new(),
        file => std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"))?,
    };

    let login = Login { name: &args.user, password: password.trim_end_matches(['\r', '\n']) };
    let SourceConnection { channel: source, auth_enabled } = login.log_in(channel).await?;
    let mut keys = KeySnapshot::default();
    keys.read(&source).await?;

    let leases = read_leases(&source, std::mem::take(&mut keys.leases)).await?;
    let count = keys.records.len();
    eprintln!("{count} keys and {} leases at revision {}", leases.len(), keys.revision);

    let auth = read_auth(&source, &login, auth_enabled, args.without_passwords).await?;
    let source_id = keys.source_id;
    let mvcc = keys.into_mvcc(leases);
    Ok((source_id, StateMachine { mvcc, auth, ..StateMachine::default() }))
}

/// Connects to the first reachable member.
async fn connect_any(urls: &[String], tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    let mut failures = Vec::new();
    for url in urls {
        let channel = daemon::net::channel::connect(url, tls)?;
        match MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await {
            // Any other error, such as an auth failure, shows that the member is reachable.
            Err(status) if status.code() == Code::Unavailable || status.code() == Code::Unknown => {
                failures.push(format!("{url}: {}", describe_status(&status)));
            }
            _ => return Ok(channel),
        }
    }

    bail!("cannot reach any member of the source cluster: {}", failures.join("; "))
}

/// Formats a status with its chain of causes.
fn describe_status(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }

    text
}

/// Adds the auth token, if any, to each request.
#[derive(Debug, Clone)]
struct TokenInterceptor(Option<AsciiMetadataValue>);

impl Interceptor for TokenInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// Credentials for the source. An empty name means anonymous.
struct Login<'a> {
    name: &'a str,
    password: &'a str,
}

impl Login<'_> {
    /// Logs in, and returns the connection and whether auth is enabled. etcd before 3.5 has no
    /// other way to tell.
    async fn log_in(&self, channel: Channel) -> anyhow::Result<SourceConnection> {
        let name = self.name.to_owned();
        let password = self.password.to_owned();
        let mut client = AuthClient::new(channel.clone());

        let (token, auth_enabled) =
            match client.authenticate(AuthenticateRequest { name, password }).await {
                Ok(response) => (Some(response.into_inner().token.parse()?), true),
                Err(status) if status.message() == AUTH_NOT_ENABLED => (None, false),
                // A client certificate may still authenticate us.
                Err(_) if self.name.is_empty() => (None, true),
                Err(status) => bail!("log in as {}: {}", self.name, describe_status(&status)),
            };
        let channel = InterceptedService::new(channel, TokenInterceptor(token));
        Ok(SourceConnection { channel, auth_enabled })
    }
}

/// A logged-in connection to the source etcd.
struct SourceConnection {
    channel: SourceChannel,
    auth_enabled: bool,
}

/// All keys of the source at one revision.
#[derive(Debug, Default)]
pub struct KeySnapshot {
    /// The source's revision.
    pub revision: i64,
    /// The source's cluster ID (in `index`) and Raft term, from which the new cluster ID is
    /// derived.
    source_id: EntryId,
    /// The keys with their values and revisions.
    pub records: Vec<KeyValue>,
    leases: BTreeSet<i64>,
}

impl KeySnapshot {
    /// Reads all keys from the first reachable member at `urls`. Nothing is written to it.
    ///
    /// # Errors
    /// Fails if no member is reachable or the read fails.
    pub async fn fetch(urls: &[String], tls: Option<&ClientTls>) -> anyhow::Result<Self> {
        let urls = bootstrap::parse_urls(&urls.join(","))?;
        let channel = connect_any(&urls, tls).await?;

        let mut keys = Self::default();
        keys.read(&InterceptedService::new(channel, TokenInterceptor(None))).await?;
        Ok(keys)
    }

    /// Creates a single-member store with these keys, `revision_bump` revisions after the source.
    /// The keys that had a lease expire after `lease_ttl_seconds`.
    ///
    /// # Errors
    /// Fails if the data directory is not empty, or disk I/O fails.
    pub fn create_store(
        self,
        config: &crate::Config,
        lease_ttl_seconds: i64,
        revision_bump: i64,
    ) -> anyhow::Result<()> {
        snapshot::prepare_data_dir(&config.data_dir)?;

        let source_id = self.source_id;
        let leases = self.leases.iter().map(|id| (*id, lease_ttl_seconds)).collect();
        let state = StateMachine { mvcc: self.into_mvcc(leases), ..StateMachine::default() };
        snapshot::create_store(config, source_id, state, revision_bump).map(drop)
    }

    /// Builds the MVCC state. `leases` are pairs of ID and TTL.
    fn into_mvcc(mut self, leases: Vec<(i64, i64)>) -> MvccStore {
        let metadata =
            MvccMetadata { revision: self.revision, compacted: -1, leases, alarms: Vec::new() };
        let mut mvcc = MvccStore::from_metadata(&metadata);
        self.records.sort_unstable_by_key(|kv| kv.mod_revision);

        let mut last_revision = Revision { main: 0, sub: 0 };
        for kv in self.records {
            // The order within a transaction is not exposed, but neither is the history that would
            // reveal it.
            let sub = if kv.mod_revision == last_revision.main { last_revision.sub + 1 } else { 0 };
            last_revision = Revision { main: kv.mod_revision, sub };

            let put = Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None };
            mvcc.load(last_revision, &put);
        }

        mvcc
    }

    async fn read(&mut self, source: &SourceChannel) -> anyhow::Result<()> {
        let mut client = KvClient::new(source.clone()).max_decoding_message_size(PAGE_BYTES_MAX);
        let mut start_key = Bytes::from_static(&[0]);
        let mut limit = FIRST_PAGE_KEYS;
        let mut total = 0;
        let mut progress_steps = 0;

        loop {
            let request = RangeRequest {
                key: start_key.clone(),
                range_end: Bytes::from_static(&[0]),
                limit,
                revision: self.revision,
                ..RangeRequest::default()
            };
            let mut request = Request::new(request);
            request.metadata_mut().insert(crate::RANGE_BYTES_HEADER, PAGE_BYTES.into());

            let response = match client.range(request).await {
                // Large values can follow small ones, and etcd limits a page only by key count.
                Err(status) if limit > 1 && is_too_large(&status) => {
                    limit = (limit / PAGE_RESIZE_FACTOR).max(1);
                    continue;
                }
                response => response.map_err(|status| range_error(&status))?,
            };
            let RangeResponse { header, kvs, more, count } = response.into_inner();
            if self.revision == 0 {
                let header = header.context("response has no header")?;
                self.revision = header.revision;
                self.source_id = EntryId { index: header.cluster_id, term: header.raft_term };
                total = count;
            }
            limit = next_limit(&kvs).min(limit * PAGE_RESIZE_FACTOR);
            self.add_page(kvs);
            let fetched = self.records.len();
            if fetched / PROGRESS_INTERVAL_KEYS > progress_steps {
                progress_steps = fetched / PROGRESS_INTERVAL_KEYS;
                eprintln!("{fetched} of {total} keys");
            }
            let last = self.records.last().filter(|_| more);
            let Some(last) = last else { break };
            // Continue with the smallest key after the last one.
            start_key = Bytes::from([last.key.as_ref(), &[0]].concat());
        }

        let fetched = i64::try_from(self.records.len())?;
        ensure!(
            fetched == total,
            "the source reported {total} keys but returned {fetched}: try again"
        );

        Ok(())
    }

    /// Stores a page of keys. Copies each one, because a slice would keep the whole page in memory.
    fn add_page(&mut self, kvs: Vec<KeyValue>) {
        self.leases.extend(kvs.iter().map(|kv| kv.lease).filter(|lease| *lease != 0));
        self.records.extend(kvs.into_iter().map(|kv| KeyValue {
            key: Bytes::copy_from_slice(&kv.key),
            value: Bytes::copy_from_slice(&kv.value),
            ..kv
        }));
    }
}

/// Estimates from the last page how many keys fit into `PAGE_BYTES`.
fn next_limit(kvs: &[KeyValue]) -> i64 {
    let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    let mean = bytes / kvs.len().max(1);
    i64::try_from(PAGE_BYTES / mean.max(1)).unwrap_or(PAGE_KEYS_MAX).clamp(1, PAGE_KEYS_MAX)
}

/// Whether a response exceeded our gRPC message limit or the server's.
fn is_too_large(status: &Status) -> bool {
    status.message().contains("too large") || status.message().contains("larger than max")
}

/// Converts a range error into a message with advice.
fn range_error(status: &Status) -> anyhow::Error {
    let advice = match status.message() {
        "etcdserver: user name is empty" => "pass --user and --password-file",
        "etcdserver: permission denied" => "the user needs the role root",
        "etcdserver: mvcc: required revision has been compacted" => {
            "the source was compacted while it was read: stop its clients, or try again"
        }
        _ => return anyhow::anyhow!("read keys: {}", describe_status(status)),
    };
    anyhow::anyhow!("read keys: {}: {advice}", status.message())
}

/// Returns (ID, granted TTL) for all current leases and those that the imported keys reference.
async fn read_leases(
    source: &SourceChannel,
    referenced: BTreeSet<i64>,
) -> anyhow::Result<Vec<(i64, i64)>> {
    let client = LeaseClient::new(source.clone()).max_decoding_message_size(PAGE_BYTES_MAX);
    let listed = client.clone().lease_leases(LeaseLeasesRequest {}).await;
    let listed =
        listed.map_err(|status| anyhow::anyhow!("list leases: {}", describe_status(&status)))?;
    let mut ids: BTreeSet<i64> = listed.into_inner().leases.iter().map(|lease| lease.id).collect();

    ids.extend(&referenced);
    let lookups = ids.into_iter().map(|id| {
        let mut client = client.clone();
        let request = LeaseTimeToLiveRequest { id, keys: false };
        async move {
            let response = client.lease_time_to_live(request).await;
            let response =
                response.map_err(|s| anyhow::anyhow!("lease {id:x}: {}", describe_status(&s)))?;
            Ok::<_, anyhow::Error>((id, response.into_inner()))
        }
    });

    let responses: Vec<_> = stream::iter(lookups).buffered(LEASE_CONCURRENCY).try_collect().await?;
    let ttls = responses.into_iter().filter_map(|(id, response)| match response.ttl {
        // The lease expired after its keys were read, so give it the minimum TTL to expire them
        // too.
        ..0 if referenced.contains(&id) => Some((id, TTL_S_MIN)),
        ..0 => None,
        _ => Some((id, response.granted_ttl)),
    });
    Ok(ttls.collect())
}

/// Reads users and roles. Only the importing user's password can be preserved.
async fn read_auth(
    source: &SourceChannel,
    login: &Login<'_>,
    auth_enabled: bool,
    without_passwords: bool,
) -> anyhow::Result<AuthStore> {
    let to_error =
        |status: Status| anyhow::anyhow!("read users and roles: {}", describe_status(&status));
    let mut client = AuthClient::new(source.clone());
    let mut auth = AuthStore::default();
    let mut apply_change = |op: AuthOp| auth.apply(&AuthChange { op: Some(op) }).map(drop);
    let roles =
        client.role_list(AuthRoleListRequest {}).await.map_err(to_error)?.into_inner().roles;

    for name in roles {
        let request = AuthRoleGetRequest { role: name.clone() };
        let role = client.role_get(request).await.map_err(to_error)?.into_inner();
        apply_change(AuthOp::RoleAdd(AuthRoleAddRequest { name: name.clone() }))?;

        for perm in role.perm {
            let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(perm) };
            apply_change(AuthOp::RoleGrant(grant)).with_context(|| format!("role {name}"))?;
        }
    }

    let users =
        client.user_list(AuthUserListRequest {}).await.map_err(to_error)?.into_inner().users;
    let users_without_password: Vec<&str> = users
        .iter()
        .map(String::as_str)
        .filter(|name| !auth_enabled || *name != login.name)
        .collect();

    ensure!(
        users_without_password.is_empty() || without_passwords,
        "passwords cannot be read, so these users need new ones: {}; pass \
             --without-passwords to continue",
        users_without_password.join(", ")
    );

    let mut root_can_log_in = false;
    for name in &users {
        let has_password = auth_enabled && *name == login.name;
        let hashed_password = if has_password {
            let salt: [u8; SALT_BYTES] = rand::random();
            password::hash(login.password, salt)
        } else {
            String::new()
        };

        let add_request = AuthUserAddRequest {
            name: name.clone(),
            hashed_password,
            ..AuthUserAddRequest::default()
        };
        apply_change(AuthOp::UserAdd(add_request))?;

        let request = AuthUserGetRequest { name: name.clone() };
        let user = client.user_get(request).await.map_err(to_error)?.into_inner();
        for role in user.roles {
            root_can_log_in |= has_password && role == ROOT;
            let grant = AuthUserGrantRoleRequest { user: name.clone(), role };
            apply_change(AuthOp::UserGrant(grant)).with_context(|| format!("user {name}"))?;
        }
    }

    if auth_enabled {
        ensure!(
            root_can_log_in,
            "the source has authentication enabled: pass --user and --password-file for a \
                 user with the role root, so that passwords can be set in the new store"
        );

        apply_change(AuthOp::Enable(AuthEnableRequest {})).context("authentication")?;
    }

    Ok(auth)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(text: &str) -> anyhow::Result<ImportArgs> {
        let args: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        parse(&args)
    }

    #[test]
    fn import_args_are_validated() {
        let found = parse_line("--from=http://h:1,http://g:2/ --raise 7 --set a=b=c").unwrap();
        assert_eq!(found.source_urls, ["http://g:2", "http://h:1"]);
        assert_eq!(
            (found.revision_bump, found.settings),
            (Some(7), vec!["--set".into(), "a=b=c".into()])
        );

        for (text, expected) in [
            ("", HELP),
            ("--from http://h:1 --else", HELP),
            ("--from", "--from needs a value"),
            ("--from h:1", "--from"),
            ("--from https://h:1", "--from has https, so --cacert is needed"),
            ("--from http://h:1 --user u", "--user and --password-file go together"),
            ("--from http://h:1 --raise 0", "--raise must be an integer of at least 1"),
        ] {
            assert_eq!(parse_line(text).unwrap_err().to_string(), expected, "{text}");
        }
    }

    #[test]
    fn page_limit_adapts_to_value_size() {
        let page = |bytes: usize, count: usize| {
            vec![KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() }; count]
        };
        assert_eq!(next_limit(&[]), PAGE_KEYS_MAX);
        assert_eq!(next_limit(&page(1, 10)), PAGE_KEYS_MAX);
        assert_eq!(next_limit(&page(8192, 64)), 512);
        assert_eq!(next_limit(&page(8 << 20, 1)), 1);
    }
}
