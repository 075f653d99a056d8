//! A worker with a service for each daemon. What `ironclad join` does within its process, a timer does here from outside: it
//! renews certificates through the API, and lists the API servers in the environment, among which each daemon fails over by itself.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use auth::cert_dir::read_pair;
use client::Client;
use client::client::Scope;
use daemon::Context;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio_util::sync::CancellationToken;

use super::{
    Args, DAEMONS, DISCOVER, ENVIRONMENT, File, NODE_IP, Place, SETTINGS, enroll, environment,
    put_common, unit, variable,
};
use crate::layout::Layout;
use crate::member::{Member, NODE, SERVING};
use crate::rejoin::rejoin_if_expired;
use crate::{address, join, node, servers, target};

const AGENT: &str = "node-agent";
/// The daemons of a worker.
const OWN: [&str; 3] = ["proxy", "dns", AGENT];

/// Whether this is such a worker.
pub(super) fn has_units(place: &Place) -> anyhow::Result<bool> {
    let layout = place.layout();
    Ok(Member::open(&layout)?.is_some_and(|member| member.place.initial_cluster.is_none())
        && layout.installed_pki().is_some()
        && !place.at(&unit("ironclad")).exists())
}

/// Whether it is to become one. An image without an address gets the one service, which finds that out when it starts.
pub(super) fn joins(args: &Args) -> bool {
    args.invitation.server.is_some()
        && !args.invitation.control_plane
        && !args.one_process
        && !args.place.layout().member().exists()
        && (args.place.root.is_none() || !args.address.is_empty())
}

/// Runs `install` on a worker, for a person or for the timer.
pub(super) fn install(args: &Args, layout: &Layout) -> anyhow::Result<()> {
    let place = &args.place;
    place.check()?;
    ensure!(!args.one_process, "each daemon of this worker is a service");
    let only: Vec<&str> = args.only.iter().map(String::as_str).collect();
    ensure!(only.iter().all(|name| OWN.contains(name)), "a worker has only {}", OWN.join(", "));
    if place.dry_run || !only.is_empty() {
        let (names, cluster) =
            (if only.is_empty() { OWN.to_vec() } else { only }, place.networks()?);
        let mut chosen = DAEMONS.iter().filter(|daemon| names.contains(&daemon.name));
        return chosen.try_for_each(|daemon| place.renew(daemon, &cluster, false));
    }
    if joins(args) {
        let left = layout.dir().join("pki").exists() || place.at(&unit("ironclad")).exists();
        ensure!(
            !left,
            "something of another cluster is here: `ironclad uninstall --purge` removes it"
        );
        enroll(args, layout)?;
    }
    layout.prepare()?;

    // The timer waits for an upgrade, and an upgrade for the timer.
    let turn = std::fs::File::open(place.at(SETTINGS)).context("open the settings")?;
    turn.lock().context("lock the settings")?;
    let rejoined = rejoin_if_expired(&args.invitation, layout)?;
    let mut member = Member::open(layout)?.context("this machine has not joined")?;
    let ctx = Context::new(CancellationToken::new());
    // It asks with the proxy's certificate, which may be what has to be renewed.
    let discovered = target::block(discover(&mut member, layout));
    let own = addresses(args, &member)?;
    let changed = put_environment(place, &member, &own)? || rejoined;
    if args.discover || args.certificates {
        // Even if renewal fails: the next run would not know that the environment has changed.
        let renewed = target::block(member.renew(&ctx));
        restart(place, &OWN, changed || matches!(renewed, Ok(true)))?;
        renewed?;
        discovered?;
    } else {
        // An upgrade replaces legacy certificates before the new node agent reports that it has.
        let changed = target::block(member.renew(&ctx))? || changed;
        discovered?;
        let cluster = place.networks()?;
        node::remember_services(layout, &cluster.service_cidr)?;
        place.in_turn(put_common(place)? || changed, |daemon, owed| {
            if daemon.name != AGENT {
                return Ok(());
            }

            // The proxy and DNS become ready only after the agent has registered the Node.
            place.renew(daemon, &cluster, owed)?;
            let mut others = DAEMONS.iter().filter(|d| d.name != AGENT && OWN.contains(&d.name));
            others.try_for_each(|other| place.renew(other, &cluster, owed))
        })?;
        place.start(DISCOVER, false)?;
        if !place.is_live() {
            return Ok(());
        }
    }
    // Last, since it is given to a node that has registered. Until then the agent shows a certificate that nobody accepts.
    let before = read_pair(&layout.pki(), SERVING)?.map(|pair| pair.cert);
    let serving = target::block(member.serving(&node::list(&own), &ctx))?;
    let changed = put_environment(place, &member, &own)?;
    restart(place, &[AGENT], changed || before != Some(serving.cert))
}

/// Learns of new API servers. One that is away stays on the list until then: its loss should not restart the daemons of all workers.
async fn discover(member: &mut Member, layout: &Layout) -> anyhow::Result<()> {
    let mut known = member.place.servers.clone();
    servers::reachable_first(&mut known);
    member.servers.set(known.clone());
    let client = Client::new(member.channel(node::PROXY.file)?, "ironclad");
    // A proxy may list slices, but not get one.
    let only = Scope {
        namespace: "default".into(),
        fields: "metadata.name=kubernetes".into(),
        ..Scope::default()
    };
    let (slices, _) =
        client.list::<EndpointSlice>(&only).await.context("ask for the API servers")?;
    let urls: Vec<String> = slices.iter().flat_map(servers::urls).collect();
    if urls.iter().all(|url| known.contains(url)) {
        return Ok(());
    }
    member.place.servers = urls;
    member.place.write(layout)
}

/// The machine's addresses: those given, or those from before while it has them. With others it needs another certificate.
fn addresses(args: &Args, member: &Member) -> anyhow::Result<Vec<IpAddr>> {
    let place = &args.place;
    let before = std::fs::read_to_string(place.at(ENVIRONMENT)).unwrap_or_default();
    let known = variable(&before, NODE_IP).into_iter().flat_map(|own| own.split(','));
    let known: Vec<IpAddr> = known.filter_map(|own| own.parse().ok()).collect();
    let own = if !args.address.is_empty() {
        args.address.clone()
    } else if known.first().is_some_and(|own| place.root.is_some() || address::is_own(*own)) {
        known.clone()
    } else {
        let url = member.place.servers.first().context("no API server is known")?;
        join::own_addresses(url, &member.place.service_cidr)?
    };
    let serving = place.layout().pki().join(format!("{SERVING}.crt"));
    if own != known && serving.exists() {
        std::fs::remove_file(serving).context("remove the old address's certificate")?;
    }
    Ok(own)
}

/// Writes the variables of the services; whether they are others now.
fn put_environment(place: &Place, member: &Member, own: &[IpAddr]) -> anyhow::Result<bool> {
    let mut more = Vec::new();
    for daemon in ["PROXY", "DNS", "NODE_AGENT"] {
        more.push((format!("IRONCLAD_{daemon}__SERVER"), member.place.servers.join(",")));
    }
    let name = if read_pair(&place.layout().pki(), SERVING)?.is_some() { SERVING } else { NODE };
    for (key, end) in [("CERT", "crt"), ("KEY", "key")] {
        more.push((
            format!("IRONCLAD_NODE_AGENT__SERVING__{key}"),
            format!("{SETTINGS}/pki/{name}.{end}"),
        ));
    }
    let before = std::fs::read_to_string(place.at(ENVIRONMENT)).unwrap_or_default();
    let text = environment(&before, &member.place.node, own, &more);
    place.put(&File::text(ENVIRONMENT.to_owned(), &text))
}

/// Starts those of these daemons again that run, if something has `changed`.
fn restart(place: &Place, names: &[&str], changed: bool) -> anyhow::Result<()> {
    place.in_turn(changed, |daemon, owed| {
        match owed && place.is_live() && names.contains(&daemon.name) {
            true => place.systemctl(&["try-restart", &daemon.service()]),
            false => Ok(()),
        }
    })
}
