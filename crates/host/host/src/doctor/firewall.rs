//! Looks for a host firewall that drops traffic to the cluster's ports or from its pods.
//!
//! This is a heuristic on the text of the rules, so its findings are at most warnings.

use std::time::Duration;

use super::{Finding, Requirements};
use crate::commands;

const CHECK: &str = "firewall";

/// The nftables table that shows that firewalld is running.
const FIREWALLD_TABLE: &str = "table inet firewalld";

/// How long listing the rules may take. A node with many Services has many rules.
const LIST_TIMEOUT: Duration = Duration::from_millis(700);

/// A port that other hosts must reach.
#[derive(Debug, Clone, Copy)]
enum Port {
    Tcp(u16),
    Udp(u16),
}

impl Port {
    fn number(self) -> String {
        let (Self::Tcp(number) | Self::Udp(number)) = self;
        number.to_string()
    }

    fn protocol(self) -> &'static str {
        match self {
            Self::Tcp(_) => "tcp",
            Self::Udp(_) => "udp",
        }
    }
}

pub(super) fn check(requirements: &Requirements) -> Vec<Finding> {
    let exposed =
        requirements.listeners.iter().filter(|l| l.is_required && !l.address.ip().is_loopback());
    let mut ports = Vec::from_iter(exposed.map(|listener| Port::Tcp(listener.address.port())));
    ports.extend(requirements.node.as_ref().and_then(|node| node.wireguard_port).map(Port::Udp));
    let pod_cidr = requirements.node.as_ref().map(|node| node.pod_cidr.as_str());
    if ports.is_empty() && pod_cidr.is_none() {
        return Vec::new();
    }

    let list = |command: &[&str]| commands::output(command, LIST_TIMEOUT);
    let mut rules = match list(&["nft", "--terse", "list", "ruleset"]) {
        Ok(ruleset) => without_own_tables(&ruleset),
        Err(_) => return vec![Finding::info(CHECK, "not checked: 'nft list ruleset' failed")],
    };

    // Running iptables-legacy would load its modules, so first see whether it has rules.
    let legacy_tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    if legacy_tables.is_ok_and(|names| names.contains("filter")) {
        rules += &list(&["iptables-legacy", "-S"]).unwrap_or_default();
    }

    evaluate(&rules, &ports, pod_cidr)
}

/// Removes Ironclad's tables from the output of `nft list ruleset`.
fn without_own_tables(ruleset: &str) -> String {
    let mut is_ours = false;
    let foreign_lines = ruleset.split_inclusive('\n').filter(|line| {
        if line.starts_with("table ") {
            is_ours = line.contains(" ironclad");
        }
        !is_ours
    });
    foreign_lines.collect()
}

/// Evaluates rules in the formats of `nft list ruleset` and `iptables -S`. `pod_cidr` is `None`
/// without a node.
fn evaluate(rules: &str, ports: &[Port], pod_cidr: Option<&str>) -> Vec<Finding> {
    let is_firewalld = rules.contains(FIREWALLD_TABLE);
    let drops = |hook: &str| {
        rules.lines().any(|line| {
            (line.contains(&format!("hook {hook} ")) && line.contains("policy drop"))
                || line == format!("-P {} DROP", hook.to_uppercase())
        })
    };
    let mentions = |word: &str| rules.split([' ', ',', '\n']).any(|token| token == word);

    let closed_ports = ports.iter().copied().filter(|port| !mentions(&port.number()));
    let closed_ports: Vec<Port> = closed_ports.collect();

    // Ironclad itself lets pod traffic through all firewalls but iptables-legacy.
    let cidrs = pod_cidr.unwrap_or_default().split(',');
    let unknown_cidrs: Vec<&str> = cidrs.filter(|c| !c.is_empty() && !mentions(c)).collect();
    let blocks_pods = rules.contains("-P INPUT DROP");
    let closed_cidrs = if blocks_pods { unknown_cidrs.clone() } else { Vec::new() };

    let mut findings = Vec::new();
    if (drops("input") || is_firewalld) && !(closed_ports.is_empty() && closed_cidrs.is_empty()) {
        let ports = closed_ports
            .iter()
            .map(|port| format!("to {} {}", port.protocol().to_uppercase(), port.number()));
        let blocked: Vec<_> =
            ports.chain(closed_cidrs.iter().map(|cidr| format!("from pods ({cidr})"))).collect();

        findings.push(Finding::warning(
            CHECK,
            format!("the firewall may drop traffic {}", blocked.join(", ")),
            format!("Run '{}'.", allow_commands(rules, &closed_ports, &closed_cidrs).join("; ")),
        ));
    }

    if let Some(cidr) = unknown_cidrs.first().filter(|_| rules.contains("-P FORWARD DROP")) {
        findings.push(Finding::warning(
            CHECK,
            "iptables-legacy drops forwarded traffic, and the proxy cannot change its rules",
            format!("Run 'iptables-legacy -A FORWARD -s {cidr} -j ACCEPT', and the same with -d."),
        ));
    } else if pod_cidr.is_some() && drops("forward") {
        let message = "the FORWARD policy is drop; the proxy adds rules that accept pod traffic";
        findings.push(Finding::info(CHECK, message));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "no rules were found that block the cluster"));
    }
    findings
}

/// Returns the commands that open `ports` and accept `cidrs`, for the tool that wrote `rules`.
fn allow_commands(rules: &str, ports: &[Port], cidrs: &[&str]) -> Vec<String> {
    let is_firewalld = rules.contains(FIREWALLD_TABLE);

    // `@` stands for the port or the CIDR.
    let [for_port, for_cidr] = if is_firewalld {
        [
            "firewall-cmd --permanent --add-port=@/tcp",
            "firewall-cmd --permanent --zone=trusted --add-source=@",
        ]
    } else if rules.contains("ufw-") {
        ["ufw allow @/tcp", "ufw allow from @"]
    } else if rules.contains("table inet filter") {
        [
            "nft insert rule inet filter input tcp dport @ accept",
            "nft insert rule inet filter input ip saddr @ accept",
        ]
    } else {
        ["iptables -I INPUT -p tcp --dport @ -j ACCEPT", "iptables -I INPUT -s @ -j ACCEPT"]
    };

    let allow = |port: &Port| for_port.replace("tcp", port.protocol()).replace('@', &port.number());
    let mut commands: Vec<String> = ports.iter().map(allow).collect();
    for cidr in cidrs {
        let command = for_cidr.replace('@', cidr);
        commands.push(match cidr.contains(':') {
            true => command.replace("iptables", "ip6tables").replace("ip saddr", "ip6 saddr"),
            false => command,
        });
    }

    commands.extend(is_firewalld.then(|| "firewall-cmd --reload".to_owned()));
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn dropping_firewalls_get_commands_of_their_own_tool() {
        let ufw = "table ip filter {\n type filter hook input priority filter; policy drop;\n \
                   jump ufw-before-input\n}\n";
        let ours = "table ip ironclad {\n type filter hook input priority 0; policy drop;\n}\n";
        let opened = format!("{ufw} tcp dport 6443 accept\n");

        for (rules, severity, fix) in [
            (ours, Severity::Ok, ""),
            (ufw, Severity::Warning, "Run 'ufw allow 6443/tcp'."),
            (&opened, Severity::Ok, ""),
            ("table inet firewalld {\n}\n", Severity::Warning, "--add-port=6443/tcp"),
            ("-P INPUT DROP\n", Severity::Warning, "iptables -I INPUT -p tcp --dport 6443"),
            ("-P INPUT ACCEPT\n-P FORWARD DROP\n", Severity::Warning, "iptables-legacy -A"),
            (" type filter hook forward priority filter; policy drop;\n", Severity::Info, ""),
        ] {
            let findings =
                evaluate(&without_own_tables(rules), &[Port::Tcp(6443)], Some("10.244.0.0/16"));
            assert_eq!(findings[0].severity, severity, "{rules}");
            assert!(findings[0].fix.clone().unwrap_or_default().contains(fix), "{}", findings[0]);
        }
    }
}
