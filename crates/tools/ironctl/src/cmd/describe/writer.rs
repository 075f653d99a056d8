//! The column-aligned writer for `ironclad describe`, and the describers for Services, Nodes and
//! generic objects.

use apimachinery::quantity::Quantity;
use apimachinery::time::Timestamp;
use apimachinery::value::{Map, Value};

use super::{items, join_items, key_value_pairs, plain_text, text_or_none};
use crate::printers::escape_terminal;

/// Number of spaces between columns.
const COLUMN_GAP: usize = 2;

/// Collects lines of tab-separated cells, which `render` aligns. Corresponds to kubectl's
/// `PrefixWriter`.
#[derive(Debug)]
pub(super) struct PrefixWriter {
    lines: Vec<String>,
    now: Timestamp,
}

impl PrefixWriter {
    pub(super) fn new(now: Timestamp) -> Self {
        Self { lines: Vec::new(), now }
    }

    /// Writes a line of cells, indented by `level`.
    pub(super) fn line(&mut self, level: usize, cells: &[&str]) {
        self.lines.push(format!("{}{}", "  ".repeat(level), escape_terminal(&cells.join("\t"))));
    }

    /// Writes `heading: value`, with `<none>` for an empty value.
    pub(super) fn field(&mut self, level: usize, heading: &str, value: impl AsRef<str>) {
        let value = if value.as_ref().is_empty() { "<none>" } else { value.as_ref() };
        self.line(level, &[&format!("{heading}:"), value]);
    }

    /// Writes a heading with one value per line.
    pub(super) fn list(&mut self, level: usize, heading: &str, values: &[String]) {
        self.field(level, heading, values.first().map_or("<none>", String::as_str));
        for value in values.iter().skip(1) {
            self.line(level, &["", value]);
        }
    }

    /// Writes the object's name and namespace.
    pub(super) fn name_and_namespace(&mut self, object: &Value) {
        self.field(0, "Name", apimachinery::meta::name(object));
        if !apimachinery::meta::namespace(object).is_empty() {
            self.field(0, "Namespace", apimachinery::meta::namespace(object));
        }
    }

    pub(super) fn labels(&mut self, level: usize, object: &Value) {
        self.list(level, "Labels", &key_value_pairs(object, &["metadata", "labels"]));
    }

    pub(super) fn annotations(&mut self, level: usize, object: &Value) {
        let annotations = object.at(&["metadata", "annotations"]);
        let entries = annotations
            .into_iter()
            .flat_map(Value::members)
            .filter(|(key, _)| *key != "kubectl.kubernetes.io/last-applied-configuration")
            .map(|(key, value)| format!("{key}: {}", plain_text(value)))
            .collect::<Vec<_>>();
        self.list(level, "Annotations", &entries);
    }

    /// Writes a timestamp field, or `<unset>`.
    pub(super) fn timestamp_field(&mut self, level: usize, heading: &str, time: Option<&Value>) {
        let formatted = time.and_then(Value::as_str).and_then(format_timestamp);
        self.field(level, heading, formatted.unwrap_or_else(|| "<unset>".to_owned()));
    }

    /// Writes the conditions table. `columns` pairs each heading with its field.
    pub(super) fn conditions(&mut self, object: &Value, columns: &[(&str, &str)]) {
        let conditions = items(object, &["status", "conditions"]);
        if conditions.is_empty() {
            return;
        }

        self.line(0, &["Conditions:"]);
        let headings: Vec<&str> = columns.iter().map(|(heading, _)| *heading).collect();
        let underlines: Vec<String> = headings.iter().map(|h| "-".repeat(h.len())).collect();
        self.line(1, &headings);
        self.line(1, &underlines.iter().map(String::as_str).collect::<Vec<_>>());

        for condition in conditions {
            let cell = |field: &str| {
                let text = condition.at(&[field]).map(plain_text).unwrap_or_default();
                if field.ends_with("Time") { format_timestamp(&text).unwrap_or(text) } else { text }
            };

            let cells: Vec<String> = columns.iter().map(|(_, field)| cell(field)).collect();
            self.line(1, &cells.iter().map(String::as_str).collect::<Vec<_>>());
        }
    }

    /// Writes the events table, oldest first.
    pub(super) fn events(&mut self, mut events: Vec<Value>) {
        if events.is_empty() {
            self.field(0, "Events", "");
            return;
        }

        let last_seen = |event: &Value| {
            let fields: [&[&str]; 4] = [
                &["series", "lastObservedTime"],
                &["lastTimestamp"],
                &["eventTime"],
                &["metadata", "creationTimestamp"],
            ];

            let time = fields.iter().find_map(|path| event.str_at(path)).map(str::to_owned);
            time.unwrap_or_default()
        };
        events.sort_by_key(last_seen);
        self.line(0, &["Events:"]);
        self.line(1, &["Type", "Reason", "Age", "From", "Message"]);
        self.line(1, &["----", "------", "----", "----", "-------"]);

        for event in &events {
            let count = event.int_at(&["series", "count"]).or(event.int_at(&["count"]));
            let mut age = apimachinery::time::age(Some(&last_seen(event)), self.now);
            if let Some(count) = count.filter(|count| *count > 1) {
                let first = event.str_at(&["firstTimestamp"]).or(event.str_at(&["eventTime"]));
                age = format!("{age} (x{count} over {})", apimachinery::time::age(first, self.now));
            }

            let source = [&["source", "component"][..], &["reportingComponent"]];
            let source = source.iter().find_map(|path| event.str_at(path)).unwrap_or_default();
            let event_field =
                |field: &str| event.str_at(&[field]).unwrap_or_default().trim().to_owned();

            self.line(
                1,
                &[
                    &event_field("type"),
                    &event_field("reason"),
                    &age,
                    source,
                    &event_field("message"),
                ],
            );
        }
    }

    pub(super) fn age(&self, object: &Value) -> String {
        apimachinery::time::age(apimachinery::meta::creation_timestamp(object), self.now)
    }

    /// Renders the text. Like Go's `tabwriter`, it aligns each column across adjacent lines.
    pub(super) fn render(&self) -> String {
        let rows: Vec<Vec<&str>> =
            self.lines.iter().map(|line| line.split('\t').collect()).collect();
        let max_columns = rows.iter().map(Vec::len).max().unwrap_or(0);
        let mut widths: Vec<Vec<usize>> = rows.iter().map(|row| vec![0; row.len()]).collect();

        // A column is as wide as its widest cell within each run of adjacent lines that have it.
        for column in 0..max_columns {
            let mut start = 0;
            while start < rows.len() {
                let length = rows[start..].iter().take_while(|row| row.len() > column + 1).count();
                let widest = rows[start..start + length]
                    .iter()
                    .map(|row| row[column].chars().count() + COLUMN_GAP)
                    .max()
                    .unwrap_or(0);

                for row in &mut widths[start..start + length] {
                    row[column] = widest;
                }

                start += length.max(1);
            }
        }

        let mut out = String::new();
        for (row, widths) in rows.iter().zip(&widths) {
            let cells: String =
                row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
            out.push_str(cells.trim_end());
            out.push('\n');
        }

        out
    }
}

/// Formats an API timestamp in RFC 1123 style.
fn format_timestamp(text: &str) -> Option<String> {
    let time = apimachinery::time::parse(text)?;
    Some(time.strftime("%a, %d %b %Y %H:%M:%S +0000").to_string())
}

/// Describes any object by listing its fields under readable headings.
pub(super) fn describe_generic(out: &mut PrefixWriter, object: &Value) {
    out.name_and_namespace(object);
    out.labels(0, object);
    out.annotations(0, object);

    let (version, kind) = apimachinery::meta::type_meta(object);
    out.field(0, "API Version", version);
    out.field(0, "Kind", kind);

    let omitted_fields = ["name", "namespace", "labels", "annotations", "managedFields"];
    if let Some(metadata) = object.get("metadata") {
        let mut rest = metadata.clone();
        omitted_fields.iter().for_each(|field| drop(rest.remove(field)));
        out.line(0, &["Metadata:"]);
        write_fields(out, 1, &rest, KeyStyle::Heading);
    }

    let mut rest = object.clone();
    ["apiVersion", "kind", "metadata"].iter().for_each(|field| drop(rest.remove(field)));

    if kind == "Secret" {
        // Show only the size of each Secret value.
        for (_, value) in
            rest.get_mut("data").and_then(Value::as_object_mut).into_iter().flat_map(Map::iter_mut)
        {
            let padding = value.text().chars().rev().take_while(|c| *c == '=').count();
            *value = Value::from(format!("{} bytes", value.text().len() / 4 * 3 - padding));
        }
    }

    write_fields(out, 0, &rest, KeyStyle::Heading);
}

/// Fields whose keys are user-defined and printed verbatim.
const VERBATIM_KEY_FIELDS: [&str; 9] = [
    "annotations",
    "binaryData",
    "data",
    "labels",
    "limits",
    "matchLabels",
    "nodeSelector",
    "requests",
    "selector",
];

/// How the keys of an object are printed.
#[derive(Clone, Copy)]
enum KeyStyle {
    /// As headings, for field names.
    Heading,
    /// Unchanged, for keys that the user chose.
    Verbatim,
}

/// Writes the members of `value` recursively.
fn write_fields(out: &mut PrefixWriter, level: usize, value: &Value, style: KeyStyle) {
    for (key, value) in value.members() {
        let heading = match style {
            KeyStyle::Heading => heading_for(key),
            KeyStyle::Verbatim => key.to_owned(),
        };
        match value {
            Value::Object(_) => {
                out.line(level, &[&format!("{heading}:")]);
                let style = if VERBATIM_KEY_FIELDS.contains(&key) {
                    KeyStyle::Verbatim
                } else {
                    KeyStyle::Heading
                };
                write_fields(out, level + 1, value, style);
            }
            Value::Array(list) => {
                out.line(level, &[&format!("{heading}:")]);
                for item in list {
                    match item {
                        Value::Object(_) => write_fields(out, level + 1, item, KeyStyle::Heading),
                        item => out.line(level + 1, &[&plain_text(item)]),
                    }
                }
            }
            // Preserve line breaks in multi-line values.
            value => {
                let text = plain_text(value);
                let lines: Vec<String> = text.lines().map(str::to_owned).collect();
                out.list(level, &heading, &lines);
            }
        }
    }
}

/// Turns `creationTimestamp` into `Creation Timestamp`. Runs of capitals are kept, as in `Cluster
/// IPs`.
fn heading_for(key: &str) -> String {
    if !key.chars().all(char::is_alphanumeric) {
        return key.to_owned(); // A user-defined key, such as a label.
    }

    let letters: Vec<char> = key.chars().collect();
    let mut out = String::new();
    for (i, c) in letters.iter().enumerate() {
        let after_lowercase = i > 0 && letters[i - 1].is_lowercase();
        if c.is_uppercase() && after_lowercase {
            out.push(' ');
        }
        if i == 0 { out.extend(c.to_uppercase()) } else { out.push(*c) }
    }

    match out.as_str() {
        "Api Version" => "API Version".to_owned(),
        "Os Image" => "OS Image".to_owned(),
        "Uid" => "UID".to_owned(),
        _ => out,
    }
}

pub(super) fn describe_service(out: &mut PrefixWriter, service: &Value, slices: &[Value]) {
    out.name_and_namespace(service);
    out.labels(0, service);
    out.annotations(0, service);
    out.field(0, "Selector", key_value_pairs(service, &["spec", "selector"]).join(","));
    out.field(0, "Type", text_or_none(service, &["spec", "type"]));
    out.field(0, "IP Family Policy", text_or_none(service, &["spec", "ipFamilyPolicy"]));
    out.field(0, "IP Families", join_items(service, &["spec", "ipFamilies"], ","));
    out.field(0, "IP", text_or_none(service, &["spec", "clusterIP"]));
    out.field(0, "IPs", join_items(service, &["spec", "clusterIPs"], ","));

    for (heading, field) in [
        ("External IPs", "externalIPs"),
        ("LoadBalancer Source Ranges", "loadBalancerSourceRanges"),
    ] {
        if !items(service, &["spec", field]).is_empty() {
            out.field(0, heading, join_items(service, &["spec", field], ","));
        }
    }

    if let Some(name) = service.str_at(&["spec", "externalName"]) {
        out.field(0, "External Name", name);
    }

    for port in items(service, &["spec", "ports"]) {
        let name = port.str_at(&["name"]).filter(|n| !n.is_empty()).unwrap_or("<unset>");
        let number = |field: &str| {
            format!("{}/{}", text_or_none(port, &[field]), text_or_none(port, &["protocol"]))
        };
        out.line(0, &["Port:", name, &number("port")]);
        out.line(0, &["TargetPort:", &number("targetPort")]);

        if port.int_at(&["nodePort"]).is_some_and(|p| p > 0) {
            out.line(0, &["NodePort:", name, &number("nodePort")]);
        }

        out.field(0, "Endpoints", format_endpoints(port, slices));
    }

    out.field(0, "Session Affinity", text_or_none(service, &["spec", "sessionAffinity"]));
    for (heading, field) in [
        ("External Traffic Policy", "externalTrafficPolicy"),
        ("Internal Traffic Policy", "internalTrafficPolicy"),
    ] {
        if let Some(policy) = service.str_at(&["spec", field]) {
            out.field(0, heading, policy);
        }
    }
}

/// Formats the ready endpoints of a port: the first three, and a count of the rest.
fn format_endpoints(port: &Value, slices: &[Value]) -> String {
    let name = port.str_at(&["name"]).unwrap_or_default();
    let mut endpoints = Vec::new();
    for slice in slices {
        let target = items(slice, &["ports"])
            .iter()
            .find(|p| p.str_at(&["name"]).unwrap_or_default() == name)
            .and_then(|p| p.int_at(&["port"]));

        let Some(target) = target else { continue };
        let ready = |e: &&Value| e.bool_at(&["conditions", "ready"]) != Some(false);
        for endpoint in items(slice, &["endpoints"]).iter().filter(ready) {
            let addresses = items(endpoint, &["addresses"]).iter();
            endpoints.extend(addresses.map(|a| format!("{}:{target}", a.text())));
        }
    }

    endpoints.sort();
    let omitted = endpoints.len().saturating_sub(3);
    endpoints.truncate(3);

    let list = endpoints.join(",");
    if omitted > 0 { format!("{list} + {omitted} more...") } else { list }
}

pub(super) fn describe_node(out: &mut PrefixWriter, node: &Value, pods: &[Value]) {
    out.field(0, "Name", apimachinery::meta::name(node));
    let roles: Vec<&str> = apimachinery::meta::labels(node)
        .filter_map(|(key, _)| key.strip_prefix("node-role.kubernetes.io/"))
        .collect();
    out.field(0, "Roles", roles.join(","));
    out.labels(0, node);
    out.annotations(0, node);
    out.timestamp_field(0, "CreationTimestamp", node.at(&["metadata", "creationTimestamp"]));

    let taints: Vec<String> = items(node, &["spec", "taints"])
        .iter()
        .map(|t| {
            let value = t.str_at(&["value"]).map(|v| format!("={v}")).unwrap_or_default();
            format!("{}{value}:{}", text_or_none(t, &["key"]), text_or_none(t, &["effect"]))
        })
        .collect();
    out.list(0, "Taints", &taints);

    let unschedulable = node.bool_at(&["spec", "unschedulable"]).unwrap_or(false);
    out.field(0, "Unschedulable", unschedulable.to_string());
    out.conditions(
        node,
        &[
            ("Type", "type"),
            ("Status", "status"),
            ("LastHeartbeatTime", "lastHeartbeatTime"),
            ("LastTransitionTime", "lastTransitionTime"),
            ("Reason", "reason"),
            ("Message", "message"),
        ],
    );

    out.line(0, &["Addresses:"]);
    for address in items(node, &["status", "addresses"]) {
        out.field(1, &text_or_none(address, &["type"]), text_or_none(address, &["address"]));
    }

    for (heading, field) in [("Capacity", "capacity"), ("Allocatable", "allocatable")] {
        out.line(0, &[&format!("{heading}:")]);
        for (name, amount) in node.at(&["status", field]).into_iter().flat_map(Value::members) {
            out.field(1, name, plain_text(amount));
        }
    }

    out.line(0, &["System Info:"]);
    for (name, value) in node.at(&["status", "nodeInfo"]).into_iter().flat_map(Value::members) {
        if !matches!(value, Value::Object(_)) {
            out.field(1, &heading_for(name), plain_text(value));
        }
    }

    if let Some(cidr) = node.str_at(&["spec", "podCIDR"]) {
        out.field(0, "PodCIDR", cidr);
        out.field(0, "PodCIDRs", join_items(node, &["spec", "podCIDRs"], ","));
    }

    describe_node_resources(out, node, pods);
}

/// Writes the node's non-terminated pods and their requests and limits.
fn describe_node_resources(out: &mut PrefixWriter, node: &Value, pods: &[Value]) {
    let active_pods: Vec<&Value> = pods
        .iter()
        .filter(|p| !matches!(p.str_at(&["status", "phase"]), Some("Succeeded" | "Failed")))
        .collect();
    out.line(0, &[&format!("Non-terminated Pods:\t({} in total)", active_pods.len())]);

    let columns = ["cpu", "memory"].map(|name| [(name, "requests"), (name, "limits")]).concat();
    out.line(
        1,
        &[
            "Namespace",
            "Name",
            "CPU Requests",
            "CPU Limits",
            "Memory Requests",
            "Memory Limits",
            "Age",
        ],
    );

    out.line(
        1,
        &[
            "---------",
            "----",
            "------------",
            "----------",
            "---------------",
            "-------------",
            "---",
        ],
    );

    let amount = |object: &Value, path: &[&str]| Quantity::parse(object.str_at(path)?).ok();
    let add = |sum: Option<Quantity>, amount: Quantity| sum.map_or(amount, |s| s.plus(amount));
    let with_percentage = |name: &str, sum: Option<Quantity>| {
        let Some(sum) = sum else { return "0 (0%)".to_owned() };
        let allocatable =
            amount(node, &["status", "allocatable", name]).map_or(0.0, Quantity::as_f64);
        let percent = if allocatable > 0.0 { sum.as_f64() / allocatable * 100.0 } else { 0.0 };
        format!("{sum} ({percent:.0}%)")
    };

    let mut totals = vec![None; columns.len()];
    for pod in active_pods {
        let mut cells = vec![
            apimachinery::meta::namespace(pod).to_owned(),
            apimachinery::meta::name(pod).to_owned(),
        ];

        for ((name, section), total) in columns.iter().zip(&mut totals) {
            let mut sum = None;
            for container in items(pod, &["spec", "containers"]) {
                if let Some(amount) = amount(container, &["resources", section, name]) {
                    sum = Some(add(sum, amount));
                    *total = Some(add(*total, amount));
                }
            }

            cells.push(with_percentage(name, sum));
        }

        cells.push(out.age(pod));
        out.line(1, &cells.iter().map(String::as_str).collect::<Vec<_>>());
    }

    out.line(0, &["Allocated resources:"]);
    out.line(1, &["Resource", "Requests", "Limits"]);
    out.line(1, &["--------", "--------", "------"]);

    for ((name, _), total) in columns.chunks(2).map(|c| c[0]).zip(totals.chunks(2)) {
        out.line(1, &[name, &with_percentage(name, total[0]), &with_percentage(name, total[1])]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    fn writer() -> PrefixWriter {
        PrefixWriter::new(apimachinery::time::parse("2024-01-01T00:10:00Z").unwrap())
    }

    #[test]
    fn adjacent_lines_share_column_width() {
        let mut out = writer();
        out.field(0, "Name", "a");
        out.list(0, "Labels", &["b=c".to_owned(), "d=e".to_owned()]);
        out.line(0, &["Alone:"]);
        out.field(1, "X", "");
        assert_eq!(out.render(), "Name:    a\nLabels:  b=c\n         d=e\nAlone:\n  X:  <none>\n");
    }

    #[test]
    fn generic_describer_humanises_field_names() {
        let mut out = writer();
        let object = value(
            r#"{"apiVersion":"x/v1","kind":"Y","metadata":{"name":"n","uid":"u"},
            "spec":{"clusterIPs":["a","b"],"hardLimit":3}}"#,
        );
        describe_generic(&mut out, &object);

        let want = "Name:         n\nLabels:       <none>\nAnnotations:  <none>\n\
            API Version:  x/v1\nKind:         Y\nMetadata:\n  UID:  u\nSpec:\n  Cluster IPs:\n    \
            a\n    b\n  Hard Limit:  3\n";
        assert_eq!(out.render(), want);
    }

    #[test]
    fn events_show_count_and_age() {
        let mut out = writer();
        out.events(vec![value(
            r#"{"type":"Warning","reason":"BackOff","message":"no","count":4,
            "firstTimestamp":"2024-01-01T00:00:00Z","lastTimestamp":"2024-01-01T00:09:00Z",
            "source":{"component":"kubelet"}}"#,
        )]);

        let last = out.render().lines().last().unwrap_or_default().to_owned();
        assert_eq!(last, "  Warning  BackOff  60s (x4 over 10m)  kubelet  no");
    }

    #[test]
    fn service_lists_ready_endpoints() {
        let port = value(r#"{"name":"http"}"#);
        let slice = value(
            r#"{"ports":[{"name":"http","port":8080}],"endpoints":[{"addresses":["10.0.0.2"]},
            {"addresses":["10.0.0.1"],"conditions":{"ready":true}},
            {"addresses":["10.0.0.3"],"conditions":{"ready":false}}]}"#,
        );
        assert_eq!(format_endpoints(&port, &[slice]), "10.0.0.1:8080,10.0.0.2:8080");
        assert_eq!(format_endpoints(&port, &[]), "");
    }
}
