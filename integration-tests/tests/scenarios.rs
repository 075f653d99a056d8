//! Runs the scenarios in `scenarios/` against real clusters. The README there describes the
//! language.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use http_body_util::BodyExt as _;
use hyper::Method;
use integration_tests::apiservers::{RestClient, Target};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{Cluster, binary_path, host};
use serde_json::Value;
use testkit::wait::eventually_within;

const SOON_TIMEOUT: Duration = Duration::from_secs(45);
const STILL_DURATION: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Shell prelude for `RUN` steps.
const SHELL_PRELUDE: &str = r#"exec 2>&1
kubectl() { command kubectl --kubeconfig $dir/admin.kubeconfig --cache-dir $dir/cache -n $ns "$@"; }
ironclad() { verb=$1; shift; $program $verb --data-dir $dir -n $ns "$@"; }
as_tenant() { verb=$1; shift; $program $verb --kubeconfig $dir/tenant.kubeconfig -n $ns "$@"; }
fix() {
    suggestion=$(ironclad why "$@" | grep -A 1 -e "^  - .*$pick" |
        grep -v 'ironclad undo ' | grep -m 1 '^      ') &&
        HOME=$dir KUBECONFIG=$dir/admin.kubeconfig PATH=$(dirname $program):$PATH \
        KUBE_EDITOR="sed -i $edit" sh -xc "$(printf %s "$suggestion" | sed "$fill")"
}
"#;

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = Vec::new();
    for (dir, prefix) in [("control-plane", "root_scenario"), ("node", "root_node_scenario")] {
        let files = repo_path("integration-tests/scenarios").join(dir).read_dir();
        for file in files.expect("the scenarios are there").flatten().map(|file| file.path()) {
            let name = format!("{prefix}_{}", file.file_stem().unwrap_or_default().display());
            let mut missing = host::missing_prerequisites();
            if name.ends_with("_kubectl") || name.contains("_why") {
                missing.extend(host::missing_kubectl());
            }

            let test = move || host::block_on(run_scenario(&file, dir == "node"));
            trials.push(host::trial_unless_missing(&missing, name, test));
        }
    }

    trials
}

/// Runs one scenario file on a new cluster, which has a node if `with_node` is true.
async fn run_scenario(file: &Path, with_node: bool) -> anyhow::Result<()> {
    let cluster = if with_node { Cluster::with_node()? } else { Cluster::new()? };
    std::fs::create_dir_all(cluster.dir())?;
    cluster.configure("ingress", "external_names = true")?;
    cluster.up()?;

    let mut runner = ScriptRunner::new(&cluster).await?;
    if with_node {
        let archive = std::fs::File::create(cluster.dir().join("sh.tar"))?;
        node_agent::images::import::pack("sh:1", &std::fs::read("/bin/busybox")?, "sh")?
            .write(archive)?;
        runner.run_steps("RUN $program image load --data-dir $dir $dir/sh.tar").await?;
    }

    // Run the preamble, then all chapters concurrently, each in its own namespace.
    let text = format!("\n{}", std::fs::read_to_string(file)?);
    let mut chapters = text.split("\n## ");
    runner.run_steps(chapters.next().unwrap_or_default()).await?;

    let outcome = chapters.enumerate().map(async |(number, chapter)| {
        let (title, steps) = chapter.split_once('\n').unwrap_or((chapter, ""));
        let setup = "POST namespaces {metadata: {name: $ns}}\nsoon GET serviceaccounts/default";
        let outcome =
            runner.clone().run_steps(&format!("let ns chapter-{number}\n{setup}\n{steps}")).await;
        outcome.err().map(|error| format!("## {title}\n{error:#}\n"))
    });

    let failed: Vec<_> = futures::future::join_all(outcome).await.into_iter().flatten().collect();
    ensure!(failed.is_empty(), "\n{}", failed.join("\n"));
    ensure!(!cluster.log()?.contains("panicked"), "{}", cluster.log()?);
    Ok(())
}

#[derive(Clone)]
struct ScriptRunner {
    target: Target,
    rest: RestClient,
    /// The API path prefix of each resource, by plural name.
    path_prefixes: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
}

impl ScriptRunner {
    async fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let target = Target::new(&cluster.address(), &cluster.dir().join("pki"), "admin", "h2")?;
        let rest = target.rest().await?;
        let (_, discovery) = rest.request(Method::GET, "/apis", "").await?;
        let path =
            |group: &Value| format!("/apis/{}", text(&group["preferredVersion"]["groupVersion"]));
        let mut path_prefixes = BTreeMap::new();

        for group in std::iter::once("/api/v1".to_owned())
            .chain(items(&discovery["groups"]).iter().map(path))
        {
            for kind in items(&rest.request(Method::GET, &group, "").await?.1["resources"]) {
                let namespace_segment =
                    if kind["namespaced"] == true { "/namespaces/$ns" } else { "" };
                path_prefixes
                    .entry(text(&kind["name"]))
                    .or_insert_with(|| format!("{group}{namespace_segment}/"));
            }
        }

        let builtin_variables = [
            ("ns", "default".into()),
            ("dir", cluster.dir().to_owned()),
            ("program", binary_path("ironclad")?),
        ];

        let variables = builtin_variables
            .map(|(name, value)| (name.to_owned(), value.display().to_string()))
            .into();
        Ok(Self { target, rest, path_prefixes, variables })
    }

    async fn run_steps(&mut self, steps: &str) -> anyhow::Result<()> {
        let steps = steps.replace("\n ", " ");
        for step in steps.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            self.step(step).await.with_context(|| step.to_owned())?;
        }
        Ok(())
    }

    async fn step(&mut self, step: &str) -> anyhow::Result<()> {
        let started_at = Instant::now();
        match split_word(step) {
            ("let", rest) => {
                let (name, value) = split_word(rest);
                self.variables.insert(name.to_owned(), self.substitute(value));
            }
            ("reconnect", "") => self.rest = self.target.rest().await?,
            ("soon", step) => {
                eventually_within(SOON_TIMEOUT, step, async || self.execute(step).await).await?;
            }
            ("still", step) => {
                while started_at.elapsed() < STILL_DURATION {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    self.execute(step).await?;
                }
            }
            _ => self.execute(step).await?,
        }

        Ok(())
    }

    /// Substitutes variables in `text`. Unknown names are kept, for shell variables and strategic
    /// merge directives.
    fn substitute(&self, text: &str) -> String {
        let mut pieces = text.split('$');
        let first = pieces.next().unwrap_or_default().to_owned();
        pieces.fold(first, |result, piece| {
            let after = piece.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
            match self.variables.get(&piece[..piece.len() - after.len()]) {
                Some(value) => result + value + after,
                None => result + "$" + piece,
            }
        })
    }

    /// Runs one `REQUEST -> CODE PATTERN` step and checks its response.
    async fn execute(&mut self, step: &str) -> anyhow::Result<()> {
        let step = self.substitute(step);
        let (request, wanted) = step.split_once(" -> ").unwrap_or((&step, ""));
        let (code, response) = tokio::time::timeout(SOON_TIMEOUT, self.send(request)).await??;
        let as_text = || String::from_utf8_lossy(&response).trim_end().into();
        let json_object = serde_json::from_slice(&response).ok().filter(Value::is_object);
        let response = json_object.unwrap_or_else(as_text);
        let (wanted, pattern) = split_word(wanted);

        let code_matches = if wanted.is_empty() {
            matches!(code, 0 | 200..300)
        } else {
            code == wanted.parse::<i32>()?
        };
        ensure!(code_matches, "\n  {code} {:.2000}", text(&response));
        if pattern.is_empty() { Ok(()) } else { self.compare(&yaml(pattern)?, &response, "") }
    }

    /// Sends a request or runs a shell command. Returns the status or exit code, and the output.
    async fn send(&self, mut request: &str) -> anyhow::Result<(i32, Vec<u8>)> {
        let mut rest = self.rest.clone();
        if let ("as", after) = split_word(request) {
            let names;
            (names, request) = split_word(after);

            for (index, name) in names.split(',').enumerate() {
                rest = rest.with_header(
                    if index == 0 { "impersonate-user" } else { "impersonate-group" },
                    name,
                );
            }
        }

        let (verb, request) = split_word(request);
        let patch = |content_type| (Method::PATCH, rest.with_header("content-type", content_type));
        let (method, rest) = match verb {
            "RUN" => {
                let mut shell = tokio::process::Command::new("sh");
                let output = shell
                    .args(["-c", &(self.substitute(SHELL_PRELUDE) + request)])
                    .kill_on_drop(true)
                    .output()
                    .await?;
                return Ok((output.status.code().unwrap_or(-1), output.stdout));
            }
            "STRATEGIC" => patch("application/strategic-merge-patch+json"),
            "JSONPATCH" => patch("application/json-patch+json"),
            "APPLY" => patch("application/apply-patch+yaml"),
            "TABLE" => (
                Method::GET,
                rest.with_header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io"),
            ),
            _ => (verb.parse()?, rest),
        };

        let (path, body) = split_word(request);
        let prefix = match path.split(['/', '?']).next().unwrap_or_default() {
            "" => String::new(),
            plural => self.substitute(self.path_prefixes.get(plural).context("no such kind")?),
        };

        let body = if body.is_empty() { String::new() } else { yaml(body)?.to_string() };
        let response = rest.open(method, &(prefix + path), body).await?;
        Ok((
            response.status().as_u16().into(),
            response.into_body().collect().await?.to_bytes().into(),
        ))
    }

    /// Matches `actual` against `pattern`. `path` locates the value in error messages.
    ///
    /// Objects match on the listed fields. A list that ends in `...` matches if each item is
    /// present. In a string, `~` tests for a substring, `!~` for its absence, and `=>` captures a
    /// variable.
    fn compare(&mut self, pattern: &Value, actual: &Value, path: &str) -> anyhow::Result<()> {
        let is_match = match pattern {
            Value::Object(fields) if actual.is_object() => {
                return fields.iter().try_for_each(|(key, field)| {
                    self.compare(field, &actual[key], &format!("{path}.{key}"))
                });
            }
            Value::Array(wanted) => match wanted.split_last() {
                Some((last, required)) if last == "..." => {
                    let candidates =
                        actual.as_array().map_or(std::slice::from_ref(actual), Vec::as_slice);
                    required.iter().all(|expected_item| {
                        candidates
                            .iter()
                            .any(|item| self.compare(expected_item, item, path).is_ok())
                    })
                }
                _ if (actual.is_array() || actual.is_null())
                    && wanted.len() == items(actual).len() =>
                {
                    return (0..wanted.len()).try_for_each(|n| {
                        self.compare(&wanted[n], &actual[n], &format!("{path}[{n}]"))
                    });
                }
                _ => false,
            },
            Value::String(part) if part.starts_with('~') => text(actual).contains(&part[1..]),
            Value::String(part) if part.starts_with("!~") => !text(actual).contains(&part[2..]),
            Value::String(name) if name.starts_with("=>") => {
                self.variables.insert(name[2..].to_owned(), text(actual));
                !actual.is_null()
            }
            _ => pattern == actual,
        };

        if !is_match {
            bail!("\n  {path} is not {pattern} but {:.3000}", actual.to_string());
        }
        Ok(())
    }
}

/// Splits off the first word.
fn split_word(text: &str) -> (&str, &str) {
    let (first, rest) = text.split_once(' ').unwrap_or((text, ""));
    (first, rest.trim())
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn yaml(text: &str) -> anyhow::Result<Value> {
    let read = apimachinery::codec::yaml::parse(format!("it: {text}").as_bytes())?;
    Ok(serde_json::to_value(&read.value["it"])?)
}
