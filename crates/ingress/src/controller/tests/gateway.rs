//! Tests of where Gateways are served, and of the status that they and their routes get.

use super::*;
use crate::config::GatewayAddresses;

const HOST_ADDRESS: &str = "192.0.2.1";
const POOL_ADDRESS: &str = "198.51.100.7";

fn listener(name: &str, protocol: &str, port: u16) -> Value {
    json!({"name": name, "protocol": protocol, "port": port})
}

fn compiler_with(mode: GatewayAddresses) -> Compiler {
    let addresses = vec![HOST_ADDRESS.parse().unwrap()];
    let node_name = "n1".to_owned();
    Compiler::new(&Config { node_name, addresses, gateway_addresses: mode, ..Config::default() })
}

/// Returns the status and the reason of a condition, such as `True/Accepted`.
fn condition(status: &Value, kind: &str) -> String {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let condition = conditions.find(|condition| condition["type"] == kind).unwrap();
    format!("{}/{}", condition["status"].as_str().unwrap(), condition["reason"].as_str().unwrap())
}

impl Api {
    fn object(&mut self, kind: &str, name: &str) -> &mut Value {
        self.0.get_mut(&(kind.to_owned(), Key::new("shop", name))).unwrap()
    }

    fn status(&mut self, kind: &str) -> Value {
        self.object(kind, "web")["status"].clone()
    }

    /// Creates the Gateway `shop/web`, whose Service has `port` at the pool's address.
    fn with_gateway(port: u16, listeners: &[Value]) -> Self {
        let mut api = Self::new();
        api.put_gateway("shop", "HTTP", port, 30_001);
        api.object("Gateway", "web")["spec"]["listeners"] = json!(listeners);
        api.object("Service", "gateway-web")["status"] =
            json!({"loadBalancer": {"ingress": [{"ip": POOL_ADDRESS}]}});
        api
    }
}

#[test]
fn gateway_is_served_where_the_mode_and_its_addresses_say() {
    use GatewayAddresses::{Hosts, LoadBalancer};
    let unusable = "203.0.113.9";

    for (mode, port, requested, expected) in [
        (Hosts, 80, None, Some((HOST_ADDRESS, SocketId::Http))),
        (Hosts, 8080, None, Some((HOST_ADDRESS, SOCKET))),
        (Hosts, 80, Some(HOST_ADDRESS), Some((HOST_ADDRESS, SocketId::Http))),
        (Hosts, 80, Some(unusable), None),
        (LoadBalancer, 80, None, Some((POOL_ADDRESS, SOCKET))),
        (LoadBalancer, 80, Some(POOL_ADDRESS), Some((POOL_ADDRESS, SOCKET))),
        (LoadBalancer, 80, Some(HOST_ADDRESS), Some((HOST_ADDRESS, SocketId::Http))),
        (LoadBalancer, 8080, Some(HOST_ADDRESS), None),
        (LoadBalancer, 80, Some(unusable), None),
    ] {
        let mut api = Api::with_gateway(port, &[listener("l", "HTTP", port)]);
        let addresses = requested.map(|address| json!({"type": "IPAddress", "value": address}));
        api.object("Gateway", "web")["spec"]["addresses"] = json!(Vec::from_iter(addresses));

        let table = api.compile(&mut compiler_with(mode));
        let status = api.status("Gateway");
        let case = format!("{mode:?} {port} {requested:?}: {status}");

        let Some((address, socket)) = expected else {
            assert!(table.ports.is_empty(), "{case}");
            assert!(condition(&status, "Programmed").starts_with("False"), "{case}");
            continue;
        };
        assert!(table.ports.contains_key(&socket), "{case}");
        assert_eq!(status["addresses"][0]["value"], address, "{case}");
        assert_eq!(condition(&status, "Programmed"), "True/Programmed", "{case}");
    }
}

#[test]
fn gateway_stays_on_the_hosts_when_an_address_pool_is_added() {
    let mut api = Api::with_gateway(80, &[listener("l", "HTTP", 80)]);

    for mode in [GatewayAddresses::Hosts, GatewayAddresses::LoadBalancer] {
        api.compile(&mut compiler_with(mode));
        assert_eq!(api.status("Gateway")["addresses"][0]["value"], HOST_ADDRESS);
    }
}

#[test]
fn conflicting_listeners_of_one_gateway_are_all_rejected() {
    let accepted = "True/Accepted";

    for (second, expected_listener, expected_gateway) in [
        (listener("b", "UDP", 8080), accepted, accepted),
        (listener("b", "HTTP", 8081), accepted, accepted),
        (listener("b", "SMTP", 25), accepted, "True/ListenersNotValid"),
        (listener("b", "HTTP", 8080), "False/HostnameConflict", "False/ListenersNotValid"),
        (listener("b", "TCP", 8080), "False/ProtocolConflict", "False/ListenersNotValid"),
    ] {
        let mut api = Api::with_gateway(8080, &[listener("a", "HTTP", 8080), second.clone()]);
        api.restart();

        let status = api.status("Gateway");
        assert_eq!(condition(&status["listeners"][0], "Accepted"), expected_listener, "{second}");
        assert_eq!(condition(&status, "Accepted"), expected_gateway, "{second}");
    }
}

#[test]
fn listener_set_needs_the_gateways_consent_and_a_free_port() {
    for (allowed, port, expected) in [
        ("Same", 8081, "True/Accepted"),
        ("Same", 8080, "False/ListenersNotValid"),
        ("None", 8081, "False/NotAllowed"),
    ] {
        let mut api = Api::with_gateway(8080, &[listener("own", "HTTP", 8080)]);
        api.object("Gateway", "web")["spec"]["allowedListeners"] =
            json!({"namespaces": {"from": allowed}});
        let listeners = [listener("added", "HTTP", port)];
        let spec = json!({"parentRef": parent("Gateway", "shop"), "listeners": listeners});
        api.put_spec("ListenerSet", "shop", spec);
        api.restart();

        assert_eq!(condition(&api.status("ListenerSet"), "Accepted"), expected);
        let gateway = api.status("Gateway");
        assert_eq!(gateway["attachedListenerSets"], u8::from(expected.starts_with("True")));
        assert_eq!(condition(&gateway["listeners"][0], "Accepted"), "True/Accepted");
    }
}

#[test]
fn route_attaches_only_to_a_listener_that_matches_and_allows_it() {
    for (listener_fields, expected) in [
        (json!({"hostname": "*.victim.test"}), "True/Accepted"),
        (json!({"hostname": "other.test"}), "False/NoMatchingListenerHostname"),
        (json!({"name": "renamed"}), "False/NoMatchingParent"),
        (json!({"protocol": "TCP"}), "False/NotAllowedByListeners"),
    ] {
        let mut only = listener("l", "HTTP", 80);
        for (name, value) in listener_fields.as_object().unwrap() {
            only[name] = value.clone();
        }
        let mut api = Api::with_gateway(80, &[only]);
        let mut reference = parent("Gateway", "shop");
        reference["sectionName"] = "l".into();
        api.put_spec("HTTPRoute", "shop", route(reference, HOST, None));
        api.restart();

        assert_eq!(condition(&api.status("HTTPRoute")["parents"][0], "Accepted"), expected);
        let attached = &api.status("Gateway")["listeners"][0]["attachedRoutes"];
        assert_eq!(*attached, u8::from(expected.starts_with("True")));
    }
}

#[test]
fn gateway_with_unsupported_fields_is_not_served() {
    let parameters = json!({"parametersRef": {"group": "", "kind": "ConfigMap", "name": "a"}});

    for (field, value, expected) in [
        ("infrastructure", parameters, "False/InvalidParameters"),
        ("addresses", json!([{"type": "Hostname", "value": "a.test"}]), "False/UnsupportedAddress"),
    ] {
        let mut api = Api::with_gateway(80, &[listener("l", "HTTP", 80)]);
        api.object("Gateway", "web")["spec"][field] = value;

        assert!(api.restart().ports.is_empty());
        assert_eq!(condition(&api.status("Gateway"), "Accepted"), expected);
    }
}
