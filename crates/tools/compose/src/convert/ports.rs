//! The ports of a service: those that it publishes or exposes, and those that others mention.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::Scope;
use super::service::ServiceModel;
use crate::application::Host;
use crate::item::{Fields, Item};

/// Each port of a range is an entry of a Service.
const MAX_RANGE_PORTS: usize = 100;

/// What precedes the address of a backend in a URL, or in the configuration of nginx and Caddy.
const BACKEND_PREFIXES: [&str; 5] = ["//", "@", "server ", "_pass ", "reverse_proxy "];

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

/// How a port is reached from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Publication {
    /// On this port of every node, as in Swarm's routing mesh.
    AllNodes(u16),
    /// On this port of the pod's own node (`mode: host`).
    OwnNode(u16),
    /// On a port that the cluster chooses.
    NodePort,
}

#[derive(Default)]
pub(super) struct Ports<'a> {
    pub(super) published: Vec<(Item<'a>, Port, Publication)>,
    /// The container ports of `ports`, and then those of `expose`.
    declared: Vec<Port>,
    /// TCP ports that other services connect to, such as 8000 in `http://web:8000`.
    mentioned: BTreeSet<u16>,
    /// Those that are only likely, such as the Dockerfile's.
    guessed: Vec<u16>,
    pub(super) hosts: Vec<Host>,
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
        fields.list("ports").iter().for_each(|item| ports.add_mapping(item).unwrap_or_default());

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
                    .extend(item.expect(host, "HOST or HOST:PORT, such as shop.example.com"));
            }
        }
        ports
            .hosts
            .extend(scope.options.hosts.iter().filter(|host| host.service == service).cloned());
        ports.hosts.retain(|host| !host.name.is_empty());
        ports
    }

    fn add_mapping(&mut self, item: &Item<'a>) -> Option<()> {
        let mapping = Mapping::parse(item)?;
        let protocol = parse_protocol(item, mapping.protocol)?;
        let targets = parse_range(item, mapping.target)?.map(|number| Port { number, protocol });
        self.declared.extend(targets.clone());

        // A port that was meant for one address must not become public.
        let address = mapping.address.trim_matches(['[', ']']);
        if !address.is_empty()
            && !item.expect(address.parse::<IpAddr>().ok(), "an IP address")?.is_unspecified()
        {
            item.warn(format_args!(
                "is not published, because it cannot be limited to {address}. Use 'kubectl \
                 port-forward'"
            ));
            return Some(());
        }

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
        for port in targets {
            let publication = match published.next() {
                Some(number) if mapping.is_host_mode => Publication::OwnNode(number),
                Some(number) => Publication::AllNodes(number),
                None => Publication::NodePort,
            };
            if !self.published.iter().any(|(_, other, how)| (*other, *how) == (port, publication)) {
                self.published.push((item.clone(), port, publication));
            }
        }
        Some(())
    }

    /// Returns whether nothing says that the service listens.
    pub(super) fn is_empty(&self) -> bool {
        self.declared.is_empty() && self.mentioned.is_empty() && self.hosts.is_empty()
    }

    /// Returns all ports that the service may listen on.
    pub(super) fn known(&self) -> BTreeSet<Port> {
        let numbers = self
            .mentioned
            .iter()
            .chain(&self.guessed)
            .copied()
            .chain(self.hosts.iter().filter_map(|host| host.port));
        numbers.map(Port::tcp).chain(self.declared.iter().copied()).collect()
    }

    /// Returns the TCP port on which the service most certainly listens.
    pub(super) fn main(&self) -> Option<u16> {
        let on_port_80 =
            self.published.iter().filter(|(.., how)| *how == Publication::AllNodes(80));
        let usual = self.declared.iter().filter(|port| HTTP_PORTS.contains(&port.number));
        let declared = on_port_80
            .map(|(_, port, _)| port)
            .chain(usual)
            .chain(&self.declared)
            .find(|port| port.protocol == "TCP");
        let for_host = self.hosts.iter().find_map(|host| host.port);
        let guess = self.guessed.first().filter(|_| !self.hosts.is_empty());

        for_host.or(declared.map(|port| port.number)).or(self.mentioned.first().or(guess).copied())
    }

    /// Records each `name:PORT` in `text`.
    fn add_mentions(&mut self, name: &str, text: &str) {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);

        for (start, _) in text.match_indices(&format!("{name}:")) {
            let before = &text[..start];
            let after = &text[start + name.len() + 1..];
            let (digits, rest) =
                after.split_at(after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len()));

            // In `postgres://db:123@host`, that is a user and a password.
            let Some(port) = digits.parse().ok().filter(|port| *port > 0) else { continue };
            if rest.starts_with(|c: char| c.is_alphabetic() || "@.".contains(c)) {
                continue;
            }

            if BACKEND_PREFIXES.iter().any(|prefix| before.ends_with(prefix)) {
                self.mentioned.insert(port);
            } else if !before.ends_with(is_name_char) {
                self.guessed.push(port);
            }
        }

        let url = format!("http://{name}");
        let has_default_port = |(start, _)| {
            !text[start + url.len()..].starts_with(|c| c == ':' || (c != '/' && is_name_char(c)))
        };
        self.guessed.extend(text.match_indices(&url).any(has_default_port).then_some(80));
    }
}

/// Finds the ports that the file does not declare. A Service needs one to get a stable address.
pub(super) fn add_mentioned(models: &mut [ServiceModel<'_>]) {
    let contents = models.iter().flat_map(|model| {
        model.configuration.iter().chain(model.build.iter().flat_map(|build| &build.configuration))
    });
    let lines = contents.flat_map(|content| str::from_utf8(content).unwrap_or_default().lines());
    let text = Vec::from_iter(lines.filter(|line| !line.trim_start().starts_with('#'))).join("\n");

    for model in models {
        model.ports.guessed.extend(model.build.iter().flat_map(|build| &build.exposed_ports));
        for name in model.aliases.iter().chain([&model.compose_name]) {
            model.ports.add_mentions(name, &text);
        }
    }
}
