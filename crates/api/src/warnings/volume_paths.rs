//! Warnings about files of one volume that would lie at the same place, or one within the other.

use std::collections::BTreeMap;

use super::ENOUGH;
use crate::validation::At;
use apimachinery::value::Value;

/// Where a file is to lie, and where it comes from (empty if the volume has one source).
type Place = (String, String);

/// Volumes of a pod whose items get in each other's way.
pub(crate) fn volumes(spec: &Value, out: &mut Vec<String>) {
    for volume in spec["volumes"].items() {
        let name = volume["name"].text();
        let (map, secret) = (&volume["configMap"], &volume["secret"]);
        let what = format_args!("ConfigMap {:?}", map["name"].text());
        warn(name, what, paths(&map["items"], ""), out);
        let what = format_args!("Secret {:?}", secret["secretName"].text());
        warn(name, what, paths(&secret["items"], ""), out);
        let what = format_args!("DownwardAPI");
        warn(name, what, paths(&volume["downwardAPI"]["items"], ""), out);
        let mut places = Vec::new();
        for source in volume["projected"]["sources"].items() {
            if source.is_empty() {
                out.push(format!("volume {name:?} (Projected) has no sources provided"));
            }
            places.extend(projected(source));
        }
        warn(name, format_args!("Projected"), places, out);
    }
}

fn paths(items: &Value, from: &str) -> Vec<Place> {
    items.items().iter().map(|item| (item["path"].text().to_owned(), from.to_owned())).collect()
}

fn projected(source: &Value) -> Vec<Place> {
    for (key, shown) in [("configMap", "ConfigMap "), ("secret", "Secret ")] {
        if source[key].has("items") {
            let from = format!("{shown}{:?}", source[key]["name"].text());
            return paths(&source[key]["items"], &from);
        }
    }
    if source["downwardAPI"].has("items") {
        return paths(&source["downwardAPI"]["items"], "DownwardAPI");
    }
    let one = |v: &Value, from: String| vec![(v.text().to_owned(), from)];
    let bundle = &source["clusterTrustBundle"];
    if source.has("serviceAccountToken") {
        one(&source["serviceAccountToken"]["path"], "ServiceAccountToken".to_owned())
    } else if bundle.is_null() {
        Vec::new()
    } else {
        let name = bundle.get("name").unwrap_or(&bundle["signerName"]).text();
        one(&bundle["path"], format!("ClusterTrustBundle {name:?}"))
    }
}

fn warn(volume: &str, what: At<'_>, places: Vec<Place>, out: &mut Vec<String>) {
    let shown = |(path, from): &Place| match from.as_str() {
        "" => format!("{path:?}"),
        from => format!("{path:?} ({from})"),
    };
    let mut seen: Vec<Place> = Vec::new();
    let mut at: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (path, from) in places {
        let place = (path.trim_end_matches('/').to_owned(), from);
        if place.0.is_empty() || out.len() > ENOUGH {
            continue;
        }
        // What it lies in, and what lies in it.
        let above = place.0.match_indices('/').filter_map(|(end, _)| at.get(&place.0[..end]));
        let below = at.range(format!("{}/", place.0)..format!("{}0", place.0)).map(|(_, all)| all);
        let mut others: Vec<usize> =
            above.chain(at.get(&place.0)).chain(below).flatten().copied().take(ENOUGH).collect();
        others.sort_unstable();
        for other in others {
            let both = format!("{} with {}", shown(&place), shown(&seen[other]));
            out.push(format!("volume {volume:?} ({what}): overlapping paths: {both}"));
        }
        at.entry(place.0.clone()).or_default().push(seen.len());
        seen.push(place);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_and_a_folder_of_one_name_are_spoken_of() {
        let spec = apimachinery::json!({"volumes": [
            {"name": "v", "configMap": {"name": "m", "items": [{"path": "a"}, {"path": "a/b"}, {"path": "ab"}]}},
            {"name": "p", "projected": {"sources": [
                {"serviceAccountToken": {"path": "token"}},
                {"secret": {"name": "s", "items": [{"path": "token"}]}},
                {}
            ]}}
        ]});
        let mut out = Vec::new();
        volumes(&spec, &mut out);
        let wanted = [
            "volume \"v\" (ConfigMap \"m\"): overlapping paths: \"a/b\" with \"a\"",
            "volume \"p\" (Projected) has no sources provided",
            "volume \"p\" (Projected): overlapping paths: \"token\" (Secret \"s\") with \"token\" (ServiceAccountToken)",
        ];
        assert_eq!(out, wanted);
    }
}
