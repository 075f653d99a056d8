//! Warnings about overlapping file paths in ConfigMap, Secret, downward API and projected volumes.

use std::collections::BTreeMap;

use super::MAX_WARNINGS;
use apimachinery::error::FieldPath;
use apimachinery::value::Value;

/// A file path and the source that writes it. The source is empty if the volume has only one.
type VolumePath = (String, String);

/// Warns about each volume of a pod whose item paths overlap.
pub(crate) fn warn_overlapping_volume_paths(spec: &Value, out: &mut Vec<String>) {
    for volume in spec["volumes"].items() {
        let name = volume["name"].text();
        let config_map = &volume["configMap"];
        let secret = &volume["secret"];
        let description = format_args!("ConfigMap {:?}", config_map["name"].text());
        warn_overlaps(name, description, item_paths(&config_map["items"], ""), out);

        let description = format_args!("Secret {:?}", secret["secretName"].text());
        warn_overlaps(name, description, item_paths(&secret["items"], ""), out);

        let description = format_args!("DownwardAPI");
        warn_overlaps(name, description, item_paths(&volume["downwardAPI"]["items"], ""), out);

        let mut volume_paths = Vec::new();
        for source in volume["projected"]["sources"].items() {
            if source.is_empty() {
                out.push(format!("volume {name:?} (Projected) has no sources provided"));
            }
            volume_paths.extend(projected_paths(source));
        }

        warn_overlaps(name, format_args!("Projected"), volume_paths, out);
    }
}

fn item_paths(items: &Value, origin: &str) -> Vec<VolumePath> {
    items.items().iter().map(|item| (item["path"].text().to_owned(), origin.to_owned())).collect()
}

fn projected_paths(source: &Value) -> Vec<VolumePath> {
    for (key, shown) in [("configMap", "ConfigMap "), ("secret", "Secret ")] {
        if source[key].has("items") {
            let origin = format!("{shown}{:?}", source[key]["name"].text());
            return item_paths(&source[key]["items"], &origin);
        }
    }

    if source["downwardAPI"].has("items") {
        return item_paths(&source["downwardAPI"]["items"], "DownwardAPI");
    }

    let single = |v: &Value, origin: String| vec![(v.text().to_owned(), origin)];
    let bundle = &source["clusterTrustBundle"];
    if source.has("serviceAccountToken") {
        single(&source["serviceAccountToken"]["path"], "ServiceAccountToken".to_owned())
    } else if bundle.is_null() {
        Vec::new()
    } else {
        let name = bundle.get("name").unwrap_or(&bundle["signerName"]).text();
        single(&bundle["path"], format!("ClusterTrustBundle {name:?}"))
    }
}

fn warn_overlaps(
    volume: &str,
    description: FieldPath<'_>,
    volume_paths: Vec<VolumePath>,
    out: &mut Vec<String>,
) {
    let shown = |(path, origin): &VolumePath| match origin.as_str() {
        "" => format!("{path:?}"),
        origin => format!("{path:?} ({origin})"),
    };

    let mut seen: Vec<VolumePath> = Vec::new();
    let mut index_by_path: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (path, origin) in volume_paths {
        let entry = (path.trim_end_matches('/').to_owned(), origin);
        if entry.0.is_empty() || out.len() > MAX_WARNINGS {
            continue;
        }

        // Find the earlier paths that are ancestors or descendants of this one. `0` is the
        // character after `/`.
        let ancestors =
            entry.0.match_indices('/').filter_map(|(end, _)| index_by_path.get(&entry.0[..end]));
        let descendants = index_by_path
            .range(format!("{}/", entry.0)..format!("{}0", entry.0))
            .map(|(_, indexes)| indexes);

        let mut overlapping: Vec<usize> = ancestors
            .chain(index_by_path.get(&entry.0))
            .chain(descendants)
            .flatten()
            .copied()
            .take(MAX_WARNINGS)
            .collect();
        overlapping.sort_unstable();

        for other in overlapping {
            let pair = format!("{} with {}", shown(&entry), shown(&seen[other]));
            out.push(format!("volume {volume:?} ({description}): overlapping paths: {pair}"));
        }

        index_by_path.entry(entry.0.clone()).or_default().push(seen.len());
        seen.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_paths_produce_warnings() {
        let spec = apimachinery::json!({"volumes": [
            {"name": "v", "configMap": {"name": "m", "items": [{"path": "a"}, {"path": "a/b"}, {"path": "ab"}]}},
            {"name": "p", "projected": {"sources": [
                {"serviceAccountToken": {"path": "token"}},
                {"secret": {"name": "s", "items": [{"path": "token"}]}},
                {}
            ]}}
        ]});

        let mut out = Vec::new();
        warn_overlapping_volume_paths(&spec, &mut out);

        let expected = [
            "volume \"v\" (ConfigMap \"m\"): overlapping paths: \"a/b\" with \"a\"",
            "volume \"p\" (Projected) has no sources provided",
            "volume \"p\" (Projected): overlapping paths: \"token\" (Secret \"s\") with \"token\" (ServiceAccountToken)",
        ];
        assert_eq!(out, expected);
    }
}
