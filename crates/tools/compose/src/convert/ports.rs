//! The ports of a service: those that it publishes, and those that it or its image exposes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use collect_btree::CollectBTree as _;

use super::Scope;

use crate::application::Host;
use crate::item::{Fields, Item};

/// Each port of a range is an entry of a Service.
const MAX_RANGE_PORTS: usize = 1001;

/// Where a port is published if the file does not say. It is above Linux's ephemeral ports.
const CHOSEN_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// Of several ports, one of these is the most likely to serve the site.
const HTTP_PORTS: [u16; 5] = [80, 3000, 5000, 8000, 8080];

/// A port of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub(super) number: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub(super) protocol: &'static str,
}

impl Port {
    pub(super) fn tcp(number: u16) -> Self {
        Self { number, protocol: "TCP" }
    }
}

/// A port of the nodes that leads to a container.
pub(super) struct Publication<'a> {
    pub(super) item: Item<'a>,
    pub(super) target: Port,
    pub(super) number: u16,
    /// `None` is all addresses.
    pub(super) address: Option<IpAddr>,
    /// Whether the entry has an address, which may be `0.0.0.0`.
    pub(super) names_address: bool,
    /// Only the pod's own node has the port (`mode: host`).
    pub(super) is_on_own_node: bool,
}

#[derive(Default)]
pub(super) struct Ports<'a> {
    pub(super) published: Vec<Publication<'a>>,
    /// The container ports of `ports`, and then those of `expose`.
    declared: Vec<Port>,
    /// Those of the image's `EXPOSE`.
    pub(super) exposed: Vec<Port>,
    pub(super) hosts: Vec<Host>,
}

/// Returns a port that stays the same for the same `name`.
fn choose_port(name: &str) -> u16 {
    let hash =
        u16::from_str_radix(&oci::Digest::of(name.as_bytes()).hex()[..4], 16).unwrap_or_default();
    CHOSEN_PORTS.start() + hash % (CHOSEN_PORTS.end() - CHOSEN_PORTS.start())
}

fn parse_range(item: &Item<'_>, text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range: &RangeInclusive<u16>| {
        *range.start() > 0 && (1..=MAX_RANGE_PORTS).contains(&range.len())
    });
    item.expect(
        range,
        format_args!("a port from 1 to 65535, or a range of at most {MAX_RANGE_PORTS} ports"),
    )
}

fn parse_protocol(item: &Item<'_>, text: &str) -> Option<&'static str> {
    item.expect(
        ["TCP", "UDP", "SCTP"].into_iter().find(|protocol| protocol.eq_ignore_ascii_case(text)),
        "the protocol tcp or udp",
    )
}

/// An entry of `ports`, in either form.
struct Mapping<'a> {
    address: &'a str,
    published: &'a str,
    target: &'a str,
    protocol: &'a str,
    is_host_mode: bool,
}

impl<'a> Mapping<'a> {
    fn parse(item: &Item<'a>) -> Option<Self> {
        if let Some(text) = item.short_form() {
            let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let mut parts = text.rsplitn(3, ':');
            let [target, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
            return Some(Self { address, published, target, protocol, is_host_mode: false });
        }

        let fields = item.fields();
        fields.accept(&["name", "app_protocol"]);
        Some(Self {
            address: fields.text("host_ip").unwrap_or_default(),
            published: fields.text("published").unwrap_or_default(),
            protocol: fields.text("protocol").unwrap_or("tcp"),
            is_host_mode: fields.text("mode") == Some("host"),
            target: fields.required("target")?,
        })
    }
}

impl<'a> Ports<'a> {
    pub(super) fn read(
        fields: &Fields<'a>,
        extension: Option<&Fields<'a>>,
        service: &str,
        scope: &Scope<'_>,
    ) -> Self {
        let mut ports = Self::default();
        let owner = format!("{}/{service}", scope.options.namespace);
        fields
            .list("ports")
            .iter()
            .for_each(|item| ports.add_mapping(item, &owner).unwrap_or_default());

        let exposed = scope.image_of(service).into_iter().flat_map(|image| image.exposed_ports());
        let numbers = exposed.filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
        ports.exposed =
            numbers.filter(|number| *number > 0).take(MAX_RANGE_PORTS).map(Port::tcp).collect();

        for item in fields.list("expose") {
            let text = item.text().unwrap_or_default();
            let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            if let Some((range, protocol)) =
                parse_range(&item, range).zip(parse_protocol(&item, protocol))
            {
                ports.declared.extend(range.map(|number| Port { number, protocol }));
            }
        }

        if let Some(hosts) = extension.and_then(|extension| extension.get("host")) {
            for item in if hosts.short_form().is_some() { vec![hosts] } else { hosts.list() } {
                let host = format!("{service}={}", item.text().unwrap_or_default()).parse().ok();
                ports
                    .hosts
                    .extend(item.expect(host, "HOST[:PORT][/PATH], such as shop.example.com"));
            }
        }
        ports
            .hosts
            .extend(scope.options.hosts.iter().filter(|host| host.service == service).cloned());
        ports.hosts.retain(|host| !host.name.is_empty());
        ports
    }

    fn add_mapping(&mut self, item: &Item<'a>, owner: &str) -> Option<()> {
        let mapping = Mapping::parse(item)?;
        let protocol = parse_protocol(item, mapping.protocol)?;
        let targets = parse_range(item, mapping.target)?.map(|number| Port { number, protocol });
        self.declared.extend(targets.clone());

        let address = match mapping.address.trim_matches(['[', ']']) {
            "" => None,
            text => Some(item.expect(text.parse::<IpAddr>().ok(), "an IP address")?),
        };
        let address = address.filter(|address| !address.is_unspecified());

        let published = match mapping.published {
            "" | "0" => None,
            range => Some(parse_range(item, range)?),
        };
        item.expect(
            published
                .as_ref()
                .is_none_or(|published| published.len() >= targets.len())
                .then_some(()),
            "ranges of the same length",
        )?;

        let mut published = published.into_iter().flatten();
        for target in targets {
            let number = published
                .next()
                .unwrap_or_else(|| choose_port(&format!("{owner}:{}", target.number)));
            let is_on_own_node = mapping.is_host_mode && address.is_none();
            self.published.push(Publication {
                item: item.clone(),
                target,
                number,
                address,
                names_address: !mapping.address.is_empty(),
                is_on_own_node,
            });
        }
        Some(())
    }

    /// Returns whether the file says that the service listens.
    pub(super) fn are_declared(&self) -> bool {
        !self.declared.is_empty() || !self.hosts.is_empty()
    }

    /// Returns all ports that the service may listen on.
    pub(super) fn known(&self) -> BTreeSet<Port> {
        let routed = self.hosts.iter().filter_map(|host| host.port).map(Port::tcp);
        routed.chain(self.declared.iter().chain(&self.exposed).copied()).collect_set()
    }

    /// Returns the port for a host name that names none. The user is told if there was a choice.
    pub(super) fn main(&self) -> Option<u16> {
        let candidates = if self.declared.is_empty() { &self.exposed } else { &self.declared };
        let on_port_80 = self.published.iter().filter(|publication| publication.number == 80);
        let usual = candidates.iter().filter(|port| HTTP_PORTS.contains(&port.number));

        let mut ranked =
            on_port_80.map(|publication| &publication.target).chain(usual).chain(candidates);
        let best = ranked.find(|port| port.protocol == "TCP").map(|port| port.number);
        best.or(self.hosts.iter().find_map(|host| host.port))
    }

    /// Returns the ports to which host names lead.
    pub(super) fn routed(&self) -> BTreeSet<Port> {
        self.hosts.iter().filter_map(|host| host.port.or(self.main())).map(Port::tcp).collect_set()
    }
}
