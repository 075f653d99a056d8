//! Reads the routes that Traefik, caddy-docker-proxy and nginx-proxy would learn through Docker's socket.

use std::collections::{BTreeMap, BTreeSet};

use shell::command;

use crate::application::Host;
use crate::load::Project;
use crate::load::document::Node;

type Settings<'a> = BTreeMap<&'a str, &'a str>;

/// Returns the advice for a service that needs Docker's socket.
pub(super) fn advice(project: &Project) -> String {
    let mut hosts = BTreeSet::new();
    for (service, node) in project.services() {
        let sections = [
            node.get("labels"),
            node.get("deploy").and_then(|deploy| deploy.get("labels")),
            node.get("environment"),
        ];
        let entries = sections.into_iter().flatten().flat_map(Node::entries);
        let settings =
            Settings::from_iter(entries.filter_map(|(key, value)| Some((key, value.text()?))));

        let addresses = [traefik(&settings), caddy(&settings), nginx_proxy(&settings)].concat();
        let valid = addresses
            .iter()
            .filter_map(|address| format!("{service}={address}").parse::<Host>().ok());
        hosts.extend(valid.filter(|host| !host.name.is_empty()).map(|host| host.to_string()));
    }

    if hosts.is_empty() {
        return "For a proxy, use --host. For a dashboard, use 'ironclad ui'".to_owned();
    }
    let up = hosts
        .iter()
        .fold(command!("ironclad compose up"), |up, host| command!("{} --host {}", up, host));
    format!(
        "Remove the proxy. These routes replace it, but none of its middlewares, such as logins: {up}"
    )
}

fn port_suffix(port: Option<&str>) -> String {
    port.map(|port| format!(":{port}")).unwrap_or_default()
}

/// Returns the arguments of each call of a matcher in a rule such as ``Host(`a`) && Path(`/b`)``.
fn matcher_arguments<'a>(rule: &'a str, matcher: &str) -> Vec<&'a str> {
    let calls = rule.match_indices(matcher).filter(|(start, _)| !rule[..*start].ends_with('!'));
    let lists = calls.filter_map(|(start, _)| rule[start + matcher.len()..].split(')').next());
    lists.flat_map(|list| list.split(',')).map(|text| text.trim_matches([' ', '`', '"'])).collect()
}

fn traefik(settings: &Settings<'_>) -> Vec<String> {
    const PORT_SUFFIX: &str = ".loadbalancer.server.port";
    let mut addresses = Vec::new();
    if settings.get("traefik.enable") == Some(&"false") {
        return addresses;
    }

    for (key, rule) in settings {
        let router =
            key.strip_suffix(".rule").filter(|key| key.starts_with("traefik.http.routers."));
        let Some(router) = router else { continue };
        let backend = settings.get(format!("{router}.service").as_str());
        if settings.values().any(|value| value.ends_with("@internal")) {
            continue;
        }

        let port_key =
            backend.map_or(PORT_SUFFIX.to_owned(), |backend| format!(".{backend}{PORT_SUFFIX}"));
        let port = port_suffix(
            settings.iter().find(|(key, _)| key.ends_with(&port_key)).map(|(_, port)| *port),
        );
        let mut paths =
            [matcher_arguments(rule, "PathPrefix("), matcher_arguments(rule, "Path(")].concat();
        if paths.is_empty() {
            paths.push("");
        }
        for host in matcher_arguments(rule, "Host(") {
            addresses.extend(paths.iter().map(|path| format!("{host}{port}{path}")));
        }
    }
    addresses
}

fn caddy(settings: &Settings<'_>) -> Vec<String> {
    let mut addresses = Vec::new();
    for (key, upstream) in settings {
        let site = key.strip_suffix(".reverse_proxy").filter(|site| site.starts_with("caddy"));
        let Some(hosts) = site.and_then(|site| settings.get(site)) else { continue };

        let port = port_suffix(upstream.split([' ', '}']).find(|word| word.parse::<u16>().is_ok()));
        addresses.extend(hosts.split([',', ' ']).map(|host| format!("{host}{port}")));
    }
    addresses
}

fn nginx_proxy(settings: &Settings<'_>) -> Vec<String> {
    let port = port_suffix(settings.get("VIRTUAL_PORT").copied());
    let path = settings.get("VIRTUAL_PATH").unwrap_or(&"");
    let hosts = settings.get("VIRTUAL_HOST").into_iter().flat_map(|hosts| hosts.split(','));
    hosts.map(|host| format!("{}{port}{path}", host.trim())).collect()
}
