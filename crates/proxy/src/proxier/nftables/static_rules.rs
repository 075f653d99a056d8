//! The static nftables rules, which are independent of Services and work by set and map lookups.

use well_known::wireguard::INTERFACE_PREFIX;

use super::expr::{
    Cmp, NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, NFTA_FIB_F_DADDR,
    NFTA_FIB_F_SADDR, RejectWith, add_connection_mark, add_mark, compare, destination,
    destination_port, expr, has_connection_mark, has_mark, is_local_address, is_not_from_user,
    is_original_direction, is_remote_address, is_reply_direction, jump, lookup, lookup_inverted,
    mask, match_oifname, next_hop, not_from_loopback, payload, protocol, reject, snat_to, source,
    verdict,
};
use super::{
    Batch, Chain, ChainType, ClusterCidrs, ElementOp, EndpointMap, Expr, FrontendKind, Hook,
    IpFamily, MsgType, NFT_REG_VERDICT, R0, R1, REJECT_CHAIN, Serving, Set, Table, USERSPACE_VETH,
    Value, add_rule, base_chains, dnat_random, dnat_to, match_cidr, perimeter,
    register_after_address, syn_retry, update_elements,
};
use crate::model::ruleset::{FrontendSet, STATIC_RULE_ENDPOINTS_MAX};
use crate::model::{Cidr, DNS_PORT, DnsServer, Protocol, ServiceEndpoint, VXLAN_PORT};
use crate::pod_network::{FROM_POD_MARK, VXLAN_INTERFACE, VXLAN_VNI};
use crate::proxier::nftables::network_policy;

/// The packet mark that requests masquerading, as in kube-proxy.
const MASQUERADE_MARK: u32 = 0x4000;

/// The conntrack mark of the connections to a Gateway.
const GATEWAY_MARK: u32 = 0x8000;

/// The priority of filter chains, which run after DNAT.
const FILTER_PRIORITY: i32 = 0;

/// Adds the static rules to a table whose sets exist.
pub(super) fn add_static_rules<A: IpFamily>(
    batch: &mut Batch,
    table: &Table,
    networks: &ClusterCidrs<A>,
) {
    let pods = networks.pods;
    perimeter::add_rules(batch, table, networks);
    add_nat_base_chains(batch, table, networks);
    if let Some(dns) = networks.dns.filter(|dns| dns.port != DNS_PORT) {
        add_dns_redirect(batch, table, dns);
    }
    add_routing_mark(batch, table, pods);
    add_masquerade(batch, table, networks);
    add_filter_rules(batch, table, networks);
}

/// Adds the DNAT chain for one kind of frontend.
fn add_dnat_chain<'a, A: IpFamily>(
    batch: &mut Batch,
    table: &'a Table,
    networks: &ClusterCidrs<A>,
    kind: FrontendKind,
) -> Chain<'a> {
    let pods = networks.pods;
    let names = match kind {
        FrontendKind::ServiceIp => [c"at-address", c"draw-at-address"],
        FrontendKind::NodePort => [c"at-port", c"draw-at-port"],
    };
    let [chain, random_chain] = names.map(|name| Chain::new(name, table));
    batch.add(&chain, MsgType::Add);
    batch.add(&random_chain, MsgType::Add);

    let frontend_key = || {
        // Node ports are keyed by the zero address.
        let zeros =
            (kind == FrontendKind::NodePort).then(|| mask(R0, &vec![0; A::TYPE.1 as usize]));
        let rest = [
            protocol(register_after_address::<A>()),
            destination_port(register_after_address::<A>() + 1),
        ];
        [destination::<A>(R0)].into_iter().chain(zeros).chain(rest)
    };

    // One rule per endpoint count N:
    // `dnat to ip daddr . meta l4proto . th dport . numgen random mod N map @one-of-N`
    for count in 1..=STATIC_RULE_ENDPOINTS_MAX {
        add_rule(
            batch,
            &random_chain,
            frontend_key().chain(dnat_random::<A>(count, EndpointMap::ByCount(count))),
        );
    }

    let in_set = |frontend_set| {
        frontend_key().chain([lookup(&Set::frontend_set::<A>(frontend_set), R0, None)])
    };
    let set_mark = || add_mark(MASQUERADE_MARK);
    let is_external = || match_cidr(source::<A>, pods, Cmp::Ne);
    let [return_packet, drop_packet] =
        [network_policy::NFT_RETURN.cast_unsigned(), network_policy::NF_DROP]
            .map(|code| [verdict(code)]);

    // Ignore a host port whose `hostIP` is not an address of this host.
    add_rule(
        batch,
        &chain,
        in_set(FrontendSet::HostPort)
            .chain(is_remote_address(NFTA_FIB_F_DADDR))
            .chain(return_packet),
    );

    // Drop external traffic to internal-only frontends.
    add_rule(
        batch,
        &chain,
        in_set(FrontendSet::InternalOnly)
            .chain(is_external())
            .chain(is_remote_address(NFTA_FIB_F_SADDR))
            .chain(drop_packet),
    );

    // A cluster IP from an additional ServiceCIDR has passed the perimeter unnoticed.
    let check_sender = || {
        let is_remote = is_remote_address(NFTA_FIB_F_SADDR).into_iter();
        is_remote.chain([jump(perimeter::INSIDERS_CHAIN)])
    };
    if kind == FrontendKind::ServiceIp {
        add_rule(batch, &chain, in_set(FrontendSet::MasqueradeExternal).chain(check_sender()));
    }

    let mark_gateway = add_connection_mark(GATEWAY_MARK, R0);
    add_rule(batch, &chain, in_set(FrontendSet::Gateway).chain(mark_gateway));

    // On loopback addresses, only host ports use DNAT. `proxier::localhost` serves node ports.
    let loopback = match_cidr(destination::<A>, A::LOOPBACK, Cmp::Eq).into_iter();
    let return_packet = [verdict(network_policy::NFT_RETURN.cast_unsigned())];
    let no_host_port =
        frontend_key().chain([lookup_inverted(&Set::frontend_set::<A>(FrontendSet::HostPort), R0)]);
    add_rule(batch, &chain, loopback.chain(no_host_port).chain(return_packet));
    // Mark the packets that postrouting must masquerade.
    add_rule(batch, &chain, in_set(FrontendSet::MasqueradeAll).chain(set_mark()));

    add_rule(
        batch,
        &chain,
        in_set(FrontendSet::MasqueradeExternal).chain(is_external()).chain(set_mark()),
    );

    // Run the frontend's own chain, if it has one, and then pick a random endpoint.
    add_rule(batch, &chain, verdict_lookup::<A>(kind, Serving::HasEndpoints));
    add_rule(
        batch,
        &chain,
        in_set(FrontendSet::RandomEndpoint).chain([jump(random_chain.get_name())]),
    );

    // No frontend has this port, so try the address's `ANY_PORT`.
    if kind == FrontendKind::ServiceIp {
        let cluster_ips = Set::frontend_set::<A>(FrontendSet::MasqueradeExternal);
        let is_cluster_ip = || any_port_lookup::<A>(&cluster_ips, None).into_iter();
        add_rule(batch, &chain, is_cluster_ip().chain(check_sender()));
        add_rule(batch, &chain, is_cluster_ip().chain(is_external()).chain(set_mark()));

        let verdicts = Set::verdict_map::<A>(kind, Serving::HasEndpoints);
        add_rule(batch, &chain, any_port_lookup::<A>(&verdicts, Some(NFT_REG_VERDICT)));
    }

    chain
}

/// Looks up `ip daddr . meta l4proto . th dport & 0`, and stores the value of a map in `to`.
fn any_port_lookup<A: IpFamily>(set: &Set, to: Option<u32>) -> [Expr; 5] {
    let port = register_after_address::<A>() + 1;
    [
        destination::<A>(R0),
        protocol(port - 1),
        destination_port(port),
        mask(port, &[0; 2]),
        lookup(set, R0, to),
    ]
}

/// Adds the NAT base chains for incoming and locally generated packets.
fn add_nat_base_chains<A: IpFamily>(batch: &mut Batch, table: &Table, networks: &ClusterCidrs<A>) {
    const NF_IP_PRI_NAT_DST: i32 = -100;
    let services = networks.services;
    let addresses = add_dnat_chain(batch, table, networks, FrontendKind::ServiceIp);
    let node_port_chain = add_dnat_chain(batch, table, networks, FrontendKind::NodePort);

    for (name, hook) in [(c"prerouting", Hook::PreRouting), (c"output", Hook::Out)] {
        // Two passes also cover a frontend that moves to another endpoint map mid-lookup.
        let chain = base_chains::add_double_pass_chain(
            batch,
            table,
            name,
            ChainType::Nat,
            hook,
            NF_IP_PRI_NAT_DST,
        );
        if matches!(hook, Hook::PreRouting) {
            // Host ports on loopback addresses must not be reachable from pods or other hosts.
            let not_local = not_from_loopback().into_iter();
            let loopback = match_cidr(destination::<A>, A::LOOPBACK, Cmp::Eq);
            add_rule(
                batch,
                &chain,
                not_local.chain(loopback).chain([verdict(network_policy::NF_DROP)]),
            );
        }
        add_rule(batch, &chain, [jump(addresses.get_name())]);

        // The address of the node-local DNS server, and with IPVS every cluster IP, is an address
        // of this host. A host port must not capture traffic for those.
        let outside_service_cidr = match_cidr(destination::<A>, services, Cmp::Ne);
        let is_node_address =
            is_local_address(NFTA_FIB_F_DADDR).into_iter().chain(outside_service_cidr);
        add_rule(batch, &chain, is_node_address.chain([jump(node_port_chain.get_name())]));
    }
}

/// Redirects port 53 of the cluster DNS address to the port of the node's DNS server.
fn add_dns_redirect<A: IpFamily>(batch: &mut Batch, table: &Table, dns: DnsServer<A>) {
    /// Earlier than any Service proxy, because only the first DNAT of a connection takes effect.
    const BEFORE_SERVICES_PRIORITY: i32 = -110;
    let server = ServiceEndpoint { address: dns.address, port: dns.port };

    for (name, hook) in [(c"dns-prerouting", Hook::PreRouting), (c"dns-output", Hook::Out)] {
        let chain = base_chains::add_double_pass_chain(
            batch,
            table,
            name,
            ChainType::Nat,
            hook,
            BEFORE_SERVICES_PRIORITY,
        );

        // `ip daddr DNS meta l4proto udp th dport 53 dnat to DNS:PORT`
        for transport in [Protocol::Udp, Protocol::Tcp] {
            let is_query = [
                destination::<A>(R0),
                compare(R0, &dns.address.bytes(), Cmp::Eq),
                protocol(R0),
                compare(R0, &[transport.number()], Cmp::Eq),
                destination_port(R0),
                compare(R0, &DNS_PORT.to_be_bytes(), Cmp::Eq),
            ];
            add_rule(batch, &chain, is_query.into_iter().chain(dnat_to(&server)));
        }
    }
}

/// Rejects connections from pods to other ports of the cluster DNS address. The host's firewall
/// accepts what pods send to cluster IPs, which must not expose the host's other servers.
fn add_dns_address_guard<A: IpFamily>(
    batch: &mut Batch,
    input: &Chain<'_>,
    pods: Cidr<A>,
    dns: DnsServer<A>,
) {
    let other_port = [
        destination::<A>(R0),
        compare(R0, &dns.address.bytes(), Cmp::Eq),
        destination_port(R0),
        compare(R0, &dns.port.to_be_bytes(), Cmp::Ne),
        jump(REJECT_CHAIN),
    ];
    add_rule(batch, input, match_cidr(source::<A>, pods, Cmp::Eq).into_iter().chain(other_port));
}

/// Drops VXLAN packets of the pod network that do not come from a node. VXLAN has no
/// authentication, so their sender could claim any pod's address.
///
/// Forwarded packets need this too, because masquerading would give them this node's address.
fn add_vxlan_guard<A: IpFamily>(batch: &mut Batch, chain: &Chain<'_>) {
    /// The VNI follows the UDP header and four bytes of flags. See RFC 7348, section 5.
    const VNI_OFFSET: u32 = 12;
    const VNI_BYTES: u32 = 3;

    let rule = [
        protocol(R0),
        compare(R0, &[Protocol::Udp.number()], Cmp::Eq),
        destination_port(R0),
        compare(R0, &VXLAN_PORT.to_be_bytes(), Cmp::Eq),
        payload(NFT_PAYLOAD_TRANSPORT_HEADER, VNI_OFFSET, VNI_BYTES, R0),
        compare(R0, &VXLAN_VNI.to_be_bytes()[1..], Cmp::Eq),
        source::<A>(R0),
        lookup_inverted(&Set::all_nodes::<A>(), R0),
        verdict(network_policy::NF_DROP),
    ];
    add_rule(batch, chain, rule);
}

/// Lets only root and the Ingress controller's user reply to the clients of a Gateway. Any user can
/// bind its port while the controller does not hold it, but then completes no handshake.
fn add_gateway_guard(batch: &mut Batch, output: &Chain<'_>, ingress_uid: Option<u32>) {
    const ROOT_UID: u32 = 0;

    let is_other_user = [ROOT_UID].into_iter().chain(ingress_uid).flat_map(is_not_from_user);
    let rule = has_connection_mark(GATEWAY_MARK).into_iter().chain(is_reply_direction());
    let drop_packet = verdict(network_policy::NF_DROP);
    add_rule(batch, output, rule.chain(is_other_user).chain([drop_packet]));
}

/// Looks up the packet's destination in the verdict map that `Set::verdict_map` selects, for
/// example `ip daddr . meta l4proto . th dport vmap @services`.
fn verdict_lookup<A: IpFamily>(kind: FrontendKind, serving: Serving) -> Vec<Expr> {
    let verdict = lookup(&Set::verdict_map::<A>(kind, serving), R0, Some(NFT_REG_VERDICT));
    let next = register_after_address::<A>();
    match kind {
        FrontendKind::ServiceIp => {
            vec![destination::<A>(R0), protocol(next), destination_port(next + 1), verdict]
        }
        FrontendKind::NodePort => vec![protocol(R0), destination_port(R1), verdict],
    }
}

/// Masquerades marked packets, hairpin traffic and pod traffic that leaves the cluster.
fn add_masquerade<A: IpFamily>(batch: &mut Batch, table: &Table, networks: &ClusterCidrs<A>) {
    const NF_IP_PRI_NAT_SRC: i32 = 100;
    let pods = networks.pods;
    let chain = base_chains::add_base_chain(
        batch,
        table,
        ChainType::Nat,
        Hook::PostRouting,
        NF_IP_PRI_NAT_SRC,
    );

    add_rule(
        batch,
        &chain,
        match_oifname(USERSPACE_VETH).into_iter().chain([verdict(network_policy::NF_ACCEPT)]),
    );

    // Other nodes admit this one by its node IP, but the kernel may prefer another of the link's
    // addresses.
    if let Some(node_ip) = networks.node_ip {
        let is_from_host = match_cidr(source::<A>, pods, Cmp::Ne).into_iter();
        let is_from_host = is_from_host.chain(is_local_address(NFTA_FIB_F_SADDR));
        for sender in [Vec::from(has_mark(MASQUERADE_MARK)), is_from_host.collect()] {
            let is_direct = [next_hop::<A>(R0), lookup(&Set::neighbor_nodes::<A>(), R0, None)];
            let to_pod = match_cidr(destination::<A>, pods, Cmp::Eq).into_iter();
            add_rule(batch, &chain, to_pod.chain(is_direct).chain(sender).chain(snat_to(node_ip)));
        }
    }

    // `meta mark & 0x4000 != 0 masquerade`
    let masquerade = || expr(c"masq", &[]);
    add_rule(batch, &chain, has_mark(MASQUERADE_MARK).into_iter().chain([masquerade()]));

    // Hairpin: a pod that reaches itself through its Service needs the reply to pass through the
    // node.
    let hairpin_bytes = Set::hairpin_bytes::<A>();
    let equal_pairs: Vec<_> =
        (0..=u8::MAX).map(|byte| ([byte, 0, 0, 0].repeat(2), Value::None)).collect();
    update_elements(batch, &hairpin_bytes, ElementOp::Add, &equal_pairs);

    // Start with the last byte, where addresses usually differ.
    let is_hairpin = (A::SADDR_OFFSET..A::SADDR_OFFSET + A::TYPE.1).rev().flat_map(|offset| {
        let from = payload(NFT_PAYLOAD_NETWORK_HEADER, offset, 1, R0);
        let to = payload(NFT_PAYLOAD_NETWORK_HEADER, offset + A::TYPE.1, 1, R1);
        [from, to, lookup(&hairpin_bytes, R0, None)]
    });
    add_rule(
        batch,
        &chain,
        is_hairpin.chain(is_remote_address(NFTA_FIB_F_SADDR)).chain([masquerade()]),
    );

    // A pod cannot reply to a loopback source, which local clients of a host port may use.
    let mut local: Vec<Expr> = match_cidr(source::<A>, A::LOOPBACK, Cmp::Eq).into();
    local.extend(match_cidr(destination::<A>, pods, Cmp::Eq));
    local.push(masquerade());
    add_rule(batch, &chain, local);

    // Traffic to other nodes, tunneled or on-link, keeps the pod's address.
    for tunnel in [VXLAN_INTERFACE, INTERFACE_PREFIX] {
        let accept = verdict(network_policy::NF_ACCEPT);
        add_rule(batch, &chain, match_oifname(tunnel).into_iter().chain([accept]));
    }

    // `ip saddr POD_CIDR ip daddr != POD_CIDR ip daddr != @neighbours masquerade`
    let outside =
        [destination::<A>(R0), lookup_inverted(&Set::neighbor_nodes::<A>(), R0), masquerade()];
    add_rule(batch, &chain, is_pod_egress(pods).chain(outside));
}

/// Sets `FROM_POD_MARK` after DNAT and before the routing decision.
fn add_routing_mark<A: IpFamily>(batch: &mut Batch, table: &Table, pods: Cidr<A>) {
    let chain = base_chains::add_base_chain(
        batch,
        table,
        ChainType::Filter,
        Hook::PreRouting,
        FILTER_PRIORITY,
    );

    // Skip UDP: the server would reply from its tunnel address, which the client does not expect.
    let no_udp = [protocol(R0), compare(R0, &[Protocol::Udp.number()], Cmp::Ne)];
    let pod_requests = is_pod_egress(pods).chain(no_udp).chain(is_original_direction());
    add_rule(batch, &chain, pod_requests.chain(add_mark(FROM_POD_MARK)));
}

/// Matches packets from a pod to a non-pod address.
pub(super) fn is_pod_egress<A: IpFamily>(pods: Cidr<A>) -> impl Iterator<Item = Expr> {
    match_cidr(source::<A>, pods, Cmp::Eq).into_iter().chain(match_cidr(
        destination::<A>,
        pods,
        Cmp::Ne,
    ))
}

/// Adds the filter chains, which reject connections to Services without endpoints, retry SYNs and
/// guard the node's own ports.
fn add_filter_rules<A: IpFamily>(batch: &mut Batch, table: &Table, networks: &ClusterCidrs<A>) {
    let reject_chain = Chain::new(REJECT_CHAIN, table);
    batch.add(&reject_chain, MsgType::Add);

    // `meta l4proto tcp reject with tcp reset`, then `reject` for other protocols.
    let tcp = [
        protocol(R0),
        compare(R0, &[Protocol::Tcp.number()], Cmp::Eq),
        reject::<A>(RejectWith::TcpReset),
    ];
    add_rule(batch, &reject_chain, tcp);
    add_rule(batch, &reject_chain, [reject::<A>(RejectWith::PortUnreachable)]);

    let retry_rule = syn_retry::add_retry_chain::<A>(batch, table);
    for hook in [Hook::Forward, Hook::Out, Hook::In] {
        let chain =
            base_chains::add_base_chain(batch, table, ChainType::Filter, hook, FILTER_PRIORITY);
        if networks.routes_pods && !matches!(hook, Hook::Out) {
            add_vxlan_guard::<A>(batch, &chain);
        }
        if matches!(hook, Hook::Out) {
            add_gateway_guard(batch, &chain, networks.ingress_uid);
        }
        add_rule(batch, &chain, retry_rule());

        add_rule(
            batch,
            &chain,
            network_policy::is_established()
                .into_iter()
                .chain([verdict(network_policy::NF_ACCEPT)]),
        );

        // Jump to the reject chain if the Service IP or node port has no endpoints.
        add_rule(batch, &chain, verdict_lookup::<A>(FrontendKind::ServiceIp, Serving::NoEndpoints));
        let unserved = Set::verdict_map::<A>(FrontendKind::ServiceIp, Serving::NoEndpoints);
        add_rule(batch, &chain, any_port_lookup::<A>(&unserved, Some(NFT_REG_VERDICT)));
        let port = verdict_lookup::<A>(FrontendKind::NodePort, Serving::NoEndpoints);
        add_rule(batch, &chain, is_local_address(NFTA_FIB_F_DADDR).into_iter().chain(port));

        if let (Hook::In, Some(dns)) = (hook, networks.dns) {
            add_dns_address_guard(batch, &chain, networks.pods, dns);
        }
        if !networks.proxies_services {
            continue;
        }

        // Drop packets to a cluster IP that is not programmed yet. A conntrack entry would make
        // retransmissions miss the DNAT too.
        let to_userspace = match_oifname(USERSPACE_VETH).into_iter();
        add_rule(batch, &chain, to_userspace.chain([verdict(network_policy::NF_ACCEPT)]));

        let unprogrammed = match_cidr(destination::<A>, networks.services, Cmp::Eq).into_iter();
        let unprogrammed = unprogrammed.chain(is_remote_address(NFTA_FIB_F_DADDR));
        add_rule(batch, &chain, unprogrammed.chain([verdict(network_policy::NF_DROP)]));
    }
}
