//! Plays the files of `stories/` against real clusters; the README there has their language.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use http_body_util::BodyExt as _;
use hyper::Method;
use integration_tests::apiservers::{Rest, Target};
use integration_tests::processes::project;
use integration_tests::{Cluster, host, program};
use libtest_mimic::Trial;
use serde_json::Value;

const SOON: Duration = Duration::from_secs(45);
const STILL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);
/// What the commands of `RUN` come after.
const PROFILE: &str = r#"exec 2>&1
kubectl() { command kubectl --kubeconfig $dir/admin.kubeconfig --cache-dir $dir/cache -n $ns "$@"; }
ironclad() { verb=$1; shift; $program $verb --data-dir $dir -n $ns "$@"; }
"#;

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = Vec::new();
    let kubectl = host::answers("kubectl", &["version", "--client"]);
    for (dir, prefix) in [("control-plane", "root_story"), ("node", "root_node_story")] {
        let files = project("integration-tests/stories").join(dir).read_dir();
        for file in files.expect("the stories are there").flatten().map(|file| file.path()) {
            let name = format!("{prefix}_{}", file.file_stem().unwrap_or_default().display());
            if name.ends_with("_kubectl") && !kubectl {
                eprintln!("lacking: kubectl, so {name} is left out");
                continue;
            }
            let test = move || host::block_on(tell(&file, dir == "node"));
            trials.push(host::trial_lacking(&host::lacks(), name, test));
        }
    }
    trials
}

async fn tell(file: &Path, node: bool) -> anyhow::Result<()> {
    let cluster = if node { Cluster::with_node()? } else { Cluster::new()? };
    std::fs::create_dir_all(cluster.dir())?;
    std::fs::write(cluster.dir().join("ingress.toml"), "external_names = true")?;
    cluster.up()?;
    let mut teller = Teller::new(&cluster).await?;
    if node {
        let archive = std::fs::File::create(cluster.dir().join("sh.tar"))?;
        node_agent::images::import::pack("sh:1", Path::new("/bin/busybox"), "sh")?
            .write(archive)?;
        teller.tell("RUN $program image load --data-dir $dir $dir/sh.tar").await?;
    }
    let text = format!("\n{}", std::fs::read_to_string(file)?);
    let mut chapters = text.split("\n## ");
    teller.tell(chapters.next().unwrap_or_default()).await?;
    let told = chapters.enumerate().map(async |(number, chapter)| {
        let (title, steps) = chapter.split_once('\n').unwrap_or((chapter, ""));
        let own = "POST namespaces {metadata: {name: $ns}}\nsoon GET serviceaccounts/default";
        let told = teller.clone().tell(&format!("let ns chapter-{number}\n{own}\n{steps}")).await;
        told.err().map(|error| format!("## {title}\n{error:#}\n"))
    });
    let failed: Vec<_> = futures::future::join_all(told).await.into_iter().flatten().collect();
    ensure!(failed.is_empty(), "\n{}", failed.join("\n"));
    ensure!(!cluster.log()?.contains("panicked"), "{}", cluster.log()?);
    Ok(())
}

#[derive(Clone)]
struct Teller {
    target: Target,
    rest: Rest,
    /// What comes before each plural in a path.
    places: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
}

impl Teller {
    async fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let target = Target::new(&cluster.address(), &cluster.dir().join("pki"), "admin", "h2")?;
        let rest = target.rest().await?;
        let (_, all) = rest.ask(Method::GET, "/apis", "").await?;
        let path =
            |group: &Value| format!("/apis/{}", text(&group["preferredVersion"]["groupVersion"]));
        let mut places = BTreeMap::new();
        for group in
            std::iter::once("/api/v1".to_owned()).chain(items(&all["groups"]).iter().map(path))
        {
            for kind in items(&rest.ask(Method::GET, &group, "").await?.1["resources"]) {
                let within = if kind["namespaced"] == true { "/namespaces/$ns" } else { "" };
                places.entry(text(&kind["name"])).or_insert_with(|| format!("{group}{within}/"));
            }
        }
        let known = [
            ("ns", "default".into()),
            ("dir", cluster.dir().to_owned()),
            ("program", program("ironclad")?),
        ];
        let variables =
            known.map(|(name, value)| (name.to_owned(), value.display().to_string())).into();
        Ok(Self { target, rest, places, variables })
    }

    async fn tell(&mut self, steps: &str) -> anyhow::Result<()> {
        let steps = steps.replace("\n ", " ");
        for step in steps.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            self.step(step).await.with_context(|| step.to_owned())?;
        }
        Ok(())
    }

    async fn step(&mut self, step: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        match word(step) {
            ("let", rest) => {
                let (name, value) = word(rest);
                self.variables.insert(name.to_owned(), self.filled(value));
            }
            ("reconnect", "") => self.rest = self.target.rest().await?,
            ("soon", step) => {
                while let Err(error) = self.once(step).await {
                    ensure!(began.elapsed() < SOON, error);
                    tokio::time::sleep(PAUSE + began.elapsed() / 10).await;
                }
            }
            ("still", step) => {
                while began.elapsed() < STILL {
                    tokio::time::sleep(PAUSE).await;
                    self.once(step).await?;
                }
            }
            _ => self.once(step).await?,
        }
        Ok(())
    }

    /// The text with the values of its variables. What is none stays, for shells and strategic patches.
    fn filled(&self, text: &str) -> String {
        let mut pieces = text.split('$');
        let first = pieces.next().unwrap_or_default().to_owned();
        pieces.fold(first, |done, piece| {
            let after = piece.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
            match self.variables.get(&piece[..piece.len() - after.len()]) {
                Some(value) => done + value + after,
                None => done + "$" + piece,
            }
        })
    }

    async fn once(&mut self, step: &str) -> anyhow::Result<()> {
        let step = self.filled(step);
        let (request, wanted) = step.split_once(" -> ").unwrap_or((&step, ""));
        let (code, answer) = tokio::time::timeout(SOON, self.ask(request)).await??;
        let said = || String::from_utf8_lossy(&answer).trim_end().into();
        let whole = serde_json::from_slice(&answer).ok().filter(Value::is_object);
        let (answer, (wanted, pattern)) = (whole.unwrap_or_else(said), word(wanted));
        let right = if wanted.is_empty() {
            matches!(code, 0 | 200..300)
        } else {
            code == wanted.parse::<i32>()?
        };
        ensure!(right, "\n  {code} {:.2000}", text(&answer));
        if pattern.is_empty() { Ok(()) } else { self.compare(&yaml(pattern)?, &answer, "") }
    }

    async fn ask(&self, mut request: &str) -> anyhow::Result<(i32, Vec<u8>)> {
        let mut rest = self.rest.clone();
        if let ("as", after) = word(request) {
            let names;
            (names, request) = word(after);
            for (at, name) in names.split(',').enumerate() {
                rest =
                    rest.with(if at == 0 { "impersonate-user" } else { "impersonate-group" }, name);
            }
        }
        let (verb, request) = word(request);
        let patch = |form| (Method::PATCH, rest.with("content-type", form));
        let (method, rest) = match verb {
            "RUN" => {
                let mut shell = tokio::process::Command::new("sh");
                let ran = shell
                    .args(["-c", &(self.filled(PROFILE) + request)])
                    .kill_on_drop(true)
                    .output()
                    .await?;
                return Ok((ran.status.code().unwrap_or(-1), ran.stdout));
            }
            "STRATEGIC" => patch("application/strategic-merge-patch+json"),
            "JSONPATCH" => patch("application/json-patch+json"),
            "APPLY" => patch("application/apply-patch+yaml"),
            "TABLE" => {
                (Method::GET, rest.with("accept", "application/json;as=Table;v=v1;g=meta.k8s.io"))
            }
            _ => (verb.parse()?, rest),
        };
        let (path, body) = word(request);
        let place = match path.split(['/', '?']).next().unwrap_or_default() {
            "" => String::new(),
            plural => self.filled(self.places.get(plural).context("no such kind")?),
        };
        let body = if body.is_empty() { String::new() } else { yaml(body)?.to_string() };
        let answer = rest.open(method, &(place + path), body).await?;
        Ok((answer.status().as_u16().into(), answer.into_body().collect().await?.to_bytes().into()))
    }

    fn compare(&mut self, pattern: &Value, found: &Value, at: &str) -> anyhow::Result<()> {
        let fits = match pattern {
            Value::Object(fields) if found.is_object() => {
                return fields.iter().try_for_each(|(key, field)| {
                    self.compare(field, &found[key], &format!("{at}.{key}"))
                });
            }
            Value::Array(wanted) => match wanted.split_last() {
                Some((last, some)) if last == "..." => {
                    let among = found.as_array().map_or(std::slice::from_ref(found), Vec::as_slice);
                    some.iter()
                        .all(|one| among.iter().any(|item| self.compare(one, item, at).is_ok()))
                }
                _ if (found.is_array() || found.is_null())
                    && wanted.len() == items(found).len() =>
                {
                    return (0..wanted.len()).try_for_each(|n| {
                        self.compare(&wanted[n], &found[n], &format!("{at}[{n}]"))
                    });
                }
                _ => false,
            },
            Value::String(part) if part.starts_with('~') => text(found).contains(&part[1..]),
            Value::String(part) if part.starts_with("!~") => !text(found).contains(&part[2..]),
            Value::String(name) if name.starts_with("=>") => {
                self.variables.insert(name[2..].to_owned(), text(found));
                !found.is_null()
            }
            _ => pattern == found,
        };
        if !fits {
            bail!("\n  {at} is not {pattern} but {:.3000}", found.to_string());
        }
        Ok(())
    }
}

/// The first word, and what follows it.
fn word(text: &str) -> (&str, &str) {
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
