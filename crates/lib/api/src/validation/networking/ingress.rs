//! Validation of Ingress and IngressClass.
//!
//! Upstream: `pkg/apis/networking/validation`.

use crate::validation::{FIELD_IMMUTABLE, FieldPath, add_invalid, validate_enum};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

const INGRESS_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const WILDCARD_MESSAGE: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which \
must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. \
'*.example.com', regex used for validation is \
'\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

/// Validates an Ingress.
pub fn validate_ingress(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["rules"].is_empty() && spec["defaultBackend"].is_null() {
        errs.invalid(
            "spec",
            spec["rules"].clone(),
            "either `defaultBackend` or `rules` must be specified",
        );
    }

    if spec.has("defaultBackend") {
        validate_ingress_backend(
            format_args!("spec.defaultBackend"),
            &spec["defaultBackend"],
            errs,
        );
    }

    for (i, rule) in spec["rules"].items().iter().enumerate() {
        let field_path = format_args!("spec.rules[{i}]");
        let host = rule["host"].text();
        if !host.is_empty() {
            if host.parse::<std::net::IpAddr>().is_ok() {
                errs.invalid(
                    format!("{field_path}.host"),
                    host,
                    "must be a DNS name, not an IP address",
                );
            }

            validate_host(format_args!("{field_path}.host"), host, errs);
        }

        if rule.has("http") {
            let paths = rule["http"]["paths"].items();
            if paths.is_empty() {
                errs.required(format!("{field_path}.http.paths"), "");
            }
            for (j, p) in paths.iter().enumerate() {
                validate_ingress_path(format_args!("{field_path}.http.paths[{j}]"), p, errs);
            }
        }
    }

    for (i, t) in spec["tls"].items().iter().enumerate() {
        for (j, h) in t["hosts"].items().iter().enumerate() {
            validate_host(format_args!("spec.tls[{i}].hosts[{j}]"), h.text(), errs);
        }

        let secret = t["secretName"].text();
        if !secret.is_empty() {
            let field_path = format_args!("spec.tls[{i}].secretName");
            add_invalid(field_path, secret, names::validate_dns_subdomain(secret), errs);
        }
    }

    if spec.has("ingressClassName") {
        let n = spec["ingressClassName"].text();
        add_invalid(
            format_args!("spec.ingressClassName"),
            n,
            names::validate_dns_subdomain(n),
            errs,
        );

        let annotated = meta::annotation(new, INGRESS_CLASS_ANNOTATION);
        if let Some(class) = annotated.filter(|class| old.is_none() && *class != n) {
            let text = "must match `ingressClassName` when both are specified";
            errs.invalid(format!("annotations.{INGRESS_CLASS_ANNOTATION}"), class, text);
        }
    }
}

/// Validates a host name, which may start with the wildcard `*.`.
fn validate_host(field_path: FieldPath<'_>, host: &str, errs: &mut FieldErrors) {
    if !host.contains('*') {
        add_invalid(field_path, host, names::validate_dns_subdomain(host), errs);
    } else if host
        .strip_prefix("*.")
        .is_none_or(|rest| !names::validate_dns_subdomain(rest).is_empty())
    {
        errs.invalid(field_path, host, WILDCARD_MESSAGE);
    }
}

/// Validates the load balancer status of an Ingress.
pub fn validate_ingress_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for (i, ingress) in new["status"]["loadBalancer"]["ingress"].items().iter().enumerate() {
        let field_path = format_args!("status.loadBalancer.ingress[{i}]");
        let ip = ingress["ip"].text();
        let host = ingress["hostname"].text();

        if !ip.is_empty() {
            crate::validation::ip::validate_ip(format_args!("{field_path}.ip"), ip, errs);
        }

        crate::validation::validate_load_balancer_hostname(field_path, host, errs);
    }
}

fn validate_ingress_path(field_path: FieldPath<'_>, http_path: &Value, errs: &mut FieldErrors) {
    match http_path["pathType"].text() {
        "" if !http_path.has("pathType") => {
            errs.required(format!("{field_path}.pathType"), "pathType must be specified");
            return;
        }
        "Exact" | "Prefix" => {
            let path = http_path["path"].text();
            let field = format_args!("{field_path}.path");
            if !path.starts_with('/') {
                errs.invalid(field, path, "must be an absolute path");
            }

            for forbidden in
                ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|suffix| path.contains(**suffix))
            {
                errs.invalid(field, path, format!("must not contain '{forbidden}'"));
            }

            for forbidden in ["/..", "/."].iter().filter(|suffix| path.ends_with(**suffix)) {
                errs.invalid(field, path, format!("cannot end with '{forbidden}'"));
            }
        }
        "ImplementationSpecific" => {
            if !http_path["path"].text().is_empty() && !http_path["path"].text().starts_with('/') {
                errs.invalid(
                    format!("{field_path}.path"),
                    http_path["path"].clone(),
                    "must be an absolute path",
                );
            }
        }
        other => {
            let supported = ["Exact", "ImplementationSpecific", "Prefix"];
            errs.not_supported(format!("{field_path}.pathType"), other, &supported);
        }
    }

    validate_ingress_backend(format_args!("{field_path}.backend"), &http_path["backend"], errs);
}

fn validate_ingress_backend(field_path: FieldPath<'_>, backend: &Value, errs: &mut FieldErrors) {
    match (backend.has("service"), backend.has("resource")) {
        (true, true) => {
            errs.invalid(field_path, "", "cannot set both resource and service backends")
        }
        (false, false) => errs.invalid(field_path, "", "resource or service backend is required"),
        (true, false) => {
            let service = &backend["service"];
            match service["name"].text() {
                "" => errs.required(format!("{field_path}.service.name"), ""),
                n => add_invalid(
                    format_args!("{field_path}.service.name"),
                    n,
                    names::validate_dns_label(n),
                    errs,
                ),
            }

            let port_name = service["port"]["name"].text();
            let number = service["port"]["number"].as_int().unwrap_or(0);
            if port_name.is_empty() && number == 0 {
                errs.required(field_path, "port name or number is required");
            } else if !port_name.is_empty() && number != 0 {
                errs.invalid(field_path, "", "cannot set both port name & port number");
            } else if number != 0 {
                crate::validation::validate_port_number(
                    format_args!("{field_path}.service.port.number"),
                    &service["port"]["number"],
                    errs,
                );
            } else {
                add_invalid(
                    format_args!("{field_path}.service.port.name"),
                    port_name,
                    names::validate_port_name(port_name),
                    errs,
                );
            }
        }
        (false, true) => validate_typed_reference(
            format_args!("{field_path}.resource"),
            &backend["resource"],
            errs,
        ),
    }
}

fn validate_typed_reference(field_path: FieldPath<'_>, reference: &Value, errs: &mut FieldErrors) {
    if let Some(group) = reference.get("apiGroup").filter(|group| !group.is_null()) {
        let messages = names::validate_dns_subdomain(group.text());
        add_invalid(format_args!("{field_path}.apiGroup"), group.text(), messages, errs);
    }

    for key in ["kind", "name"] {
        match reference[key].text() {
            "" => errs.required(format!("{field_path}.{key}"), ""),
            text => add_invalid(
                format_args!("{field_path}.{key}"),
                text,
                names::validate_path_segment(text),
                errs,
            ),
        }
    }
}

/// Validates an IngressClass.
pub fn validate_ingress_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old
        && new["spec"]["controller"] != old["spec"]["controller"]
    {
        errs.invalid("spec.controller", new["spec"]["controller"].text(), FIELD_IMMUTABLE);
    }

    let controller = new["spec"]["controller"].text();
    if controller.len() > 250 {
        errs.too_long("spec.controller", 250);
    }

    crate::validation::validate_domain_prefixed_path(
        format_args!("spec.controller"),
        controller,
        errs,
    );

    let field_path = format_args!("spec.parameters");
    let params = &new["spec"]["parameters"];
    if params.is_null() {
        return;
    }

    validate_typed_reference(field_path, params, errs);
    let scope = params["scope"].text();
    let field = format_args!("{field_path}.namespace");

    validate_enum(
        format_args!("{field_path}.scope"),
        &params["scope"],
        &["Cluster", "Namespace"],
        errs,
    );

    match (scope, params.get("namespace")) {
        ("Namespace", None) => {
            errs.required(field, "`parameters.scope` is set to 'Namespace'");
        }
        ("Namespace", Some(n)) => {
            add_invalid(field, n.text(), names::validate_dns_label(n.text()), errs)
        }
        ("Cluster", Some(_)) => errs.forbidden(field, "`parameters.scope` is set to 'Cluster'"),
        _ => {}
    }
}
