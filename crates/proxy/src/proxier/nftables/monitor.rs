//! Notices when other software changes nftables, as `nft flush ruleset` does.
//!
//! The kernel announces every change on a netlink multicast group. A socket filter drops the
//! announcements of the proxy's own changes, so they neither wake it nor overflow the socket. A
//! periodic check for empty tables is the fallback.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use daemon::Context;
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockFilter, SockRef};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};

use super::dump::{self, NFTA_TABLE, RawObject};
use super::{ProtoFamily, TABLE, encryption, network_policy};
use crate::config::DualStackCidrs;
use crate::error::{Result, ResultExt as _};
use crate::linux::netlink::{self, NETLINK_NETFILTER, OWN_PORT_PREFIX};
use crate::repairs::{RepairKind, Repairs};

/// Interval of the check for deleted and flushed tables.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Changes within this window cause one repair. It also limits the rate of repairs.
const BATCH_WINDOW: Duration = Duration::from_millis(50);

/// Limit of queued notifications, enough for a block list with some 100,000 addresses.
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;
const DATAGRAM_BYTES_MAX: usize = 128 << 10;
const DATAGRAMS_PER_BATCH_MAX: usize = 4096;

/// Tells the owner of a table when to rebuild it.
#[derive(Debug)]
pub(crate) struct TableWatch {
    name: &'static CStr,
    is_programmed: watch::Sender<bool>,
    is_damaged: AtomicBool,
    wake: Notify,
}

impl TableWatch {
    fn new(name: &'static CStr) -> Arc<Self> {
        Arc::new(Self {
            name,
            is_programmed: watch::Sender::new(false),
            is_damaged: AtomicBool::new(false),
            wake: Notify::new(),
        })
    }

    /// Declares that the table must exist from now on.
    pub(crate) fn set_programmed(&self) {
        self.is_programmed.send_replace(true);
    }

    /// Declares that the table need no longer exist.
    pub(crate) fn set_removed(&self) {
        self.is_programmed.send_replace(false);
    }

    /// Returns whether something else has changed the table since the last call.
    pub(crate) fn take_damage(&self) -> bool {
        self.is_damaged.swap(false, Ordering::SeqCst)
    }

    /// Completes when `take_damage` may return `true`.
    pub(crate) async fn damaged(&self) {
        self.wake.notified().await;
    }

    fn report_damage(&self, cause: &str, repairs: &Repairs) {
        let is_new = !self.is_damaged.swap(true, Ordering::SeqCst);
        self.wake.notify_one();

        if is_new && *self.is_programmed.borrow() {
            let name = self.name.to_string_lossy();
            repairs.record(RepairKind::Nftables, format_args!("table {name} ({cause})"));
        }
    }
}

/// What a batch of notifications says.
#[derive(Debug, Default)]
struct Changes {
    /// Those of the proxy's tables that changed.
    own_tables: BTreeSet<&'static CStr>,
    /// Whether another table, or a chain or rule in one, changed.
    firewall: bool,
    /// The process that made the first change to one of the proxy's tables.
    process: Option<String>,
    /// Whether the kernel dropped notifications.
    overflowed: bool,
}

impl Changes {
    fn add_datagram(&mut self, datagram: &[u8]) {
        const NFT_MSG_DELRULE: u8 = 8;
        const NFT_MSG_NEWGEN: u8 = 15;
        const NFTA_GEN_PROC_NAME: u16 = 3;

        for message in netlink::split_messages(datagram) {
            let [_subsystem, kind] = message.message_type().to_be_bytes();
            let object = RawObject::parse(message.payload());

            // This message ends a transaction.
            if kind == NFT_MSG_NEWGEN {
                if self.process.is_none() && !self.own_tables.is_empty() {
                    self.process = object
                        .text(NFTA_GEN_PROC_NAME)
                        .map(|name| name.to_string_lossy().into_owned());
                }
                continue;
            }

            let is_ip = [ProtoFamily::Ipv4 as u8, ProtoFamily::Ipv6 as u8].contains(&object.family);
            let mut own = [TABLE, network_policy::TABLE, encryption::TABLE].into_iter();
            match own.find(|name| is_ip && object.text(NFTA_TABLE) == Some(name)) {
                Some(name) => drop(self.own_tables.insert(name)),
                // Higher numbers are about sets and their elements.
                None => self.firewall |= kind <= NFT_MSG_DELRULE,
            }
        }
    }

    /// Reads the queued notifications.
    fn receive(socket: &UdpSocket) -> io::Result<Self> {
        let mut changes = Self::default();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];

        for _ in 0..DATAGRAMS_PER_BATCH_MAX {
            match socket.try_recv(&mut buffer) {
                Ok(length) => changes.add_datagram(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                    changes.overflowed = true
                }
                Err(error) => return Err(error),
            }
        }

        Ok(changes)
    }
}

/// Watches nftables for the owners of the proxy's rules. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct NftablesMonitor {
    /// The table of Services, host ports and masquerading.
    pub(crate) services: Arc<TableWatch>,
    /// The table of NetworkPolicies.
    pub(crate) policies: Arc<TableWatch>,
    /// The table that goes with WireGuard.
    pub(crate) encryption: Arc<TableWatch>,
    /// Notified when the rules of other software change.
    pub(crate) firewall: Arc<Notify>,
    families: Vec<ProtoFamily>,
    repairs: Repairs,
}

impl NftablesMonitor {
    /// Starts watching the tables of the IP families in `pod_cidrs`.
    pub(crate) fn start(pod_cidrs: DualStackCidrs, repairs: Repairs, ctx: &Context) -> Self {
        let ipv4 = pod_cidrs.ipv4.map(|_| ProtoFamily::Ipv4);
        let ipv6 = pod_cidrs.ipv6.map(|_| ProtoFamily::Ipv6);
        let monitor = Self {
            services: TableWatch::new(TABLE),
            policies: TableWatch::new(network_policy::TABLE),
            encryption: TableWatch::new(encryption::TABLE),
            firewall: Arc::default(),
            families: ipv4.into_iter().chain(ipv6).collect(),
            repairs,
        };

        ctx.tasks.spawn_loop("nftables monitor", monitor.clone().run(ctx.clone()));
        monitor
    }

    async fn run(self, ctx: Context) {
        // With a subscriber, the kernel holds a page of memory for each element of a transaction.
        // Spare it that during the first sync, which is the largest.
        let _ = self.services.is_programmed.subscribe().wait_for(|programmed| *programmed).await;

        let listen = async {
            let Err(error) = self.listen().await;
            tracing::warn!(
                %error,
                "failed to listen for nftables changes; relying on periodic checks"
            );
        };
        let check = async {
            loop {
                self.check_tables(&ctx).await;
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };

        // Subscribe before the first check, so that no flush falls between them.
        tokio::join!(biased; listen, check);
    }

    /// Handles notifications until the socket fails.
    async fn listen(&self) -> Result<std::convert::Infallible> {
        let socket = subscribe()?;
        self.firewall.notify_one();

        loop {
            socket.readable().await?;
            tokio::time::sleep(BATCH_WINDOW).await;
            let changes = Changes::receive(&socket).context("cannot receive from netlink")?;

            for table in [&self.services, &self.policies, &self.encryption] {
                if changes.own_tables.contains(table.name) {
                    let process = changes.process.as_deref().unwrap_or("another process");
                    table.report_damage(&format!("changed by {process}"), &self.repairs);
                } else if changes.overflowed {
                    table.report_damage("notifications were lost", &self.repairs);
                }
            }

            if changes.firewall || changes.overflowed {
                self.firewall.notify_one();
            }
        }
    }

    /// Reports the programmed tables that have no rules.
    async fn check_tables(&self, ctx: &Context) {
        for table in [&self.services, &self.policies, &self.encryption] {
            if !*table.is_programmed.borrow() {
                continue;
            }

            let name = table.name;
            let families = self.families.clone();
            let is_empty = move |family| {
                dump::rules(family, name, None, |_| Some(())).is_ok_and(|rules| rules.is_empty())
            };
            let check = ctx.tasks.spawn_blocking(move || families.into_iter().any(is_empty));
            if check.await.unwrap_or(false) {
                table.report_damage("found empty", &self.repairs);
            }
        }
    }
}

/// Opens a non-blocking socket that receives the nftables changes of other software.
fn subscribe() -> Result<UdpSocket> {
    const NFNLGRP_NFTABLES: u32 = 7;

    let mut socket = Socket::new(NETLINK_NETFILTER).context("cannot open netlink")?;
    socket.bind_auto().context("cannot bind netlink")?;
    socket.set_non_blocking(true)?;
    setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)
        .context("cannot set the netlink receive buffer size")?;

    SockRef::from(&socket)
        .attach_filter(&own_changes_filter())
        .context("cannot attach a socket filter")?;
    socket.add_membership(NFNLGRP_NFTABLES).context("cannot join the multicast group")?;

    // Tokio has no netlink socket type, but receiving works the same for all datagram sockets.
    Ok(UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())?)
}

/// Returns a classic BPF program that drops datagrams whose port ID has `OWN_PORT_PREFIX`.
fn own_changes_filter() -> [SockFilter; 4] {
    const LOAD_HALF_WORD: u16 = 0x28;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN_LENGTH: u16 = 0x06;
    /// Offset of the upper half of `nlmsg_pid`, which is in host byte order.
    const PREFIX_OFFSET: u32 = if cfg!(target_endian = "little") { 14 } else { 12 };

    // BPF loads in network byte order.
    let prefix = u16::from_be_bytes(OWN_PORT_PREFIX.to_ne_bytes());
    [
        SockFilter::new(LOAD_HALF_WORD, 0, 0, PREFIX_OFFSET),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, prefix.into()),
        SockFilter::new(RETURN_LENGTH, 0, 0, 0),
        SockFilter::new(RETURN_LENGTH, 0, 0, u32::MAX),
    ]
}
