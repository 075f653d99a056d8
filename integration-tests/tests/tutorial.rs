//! Runs the commands in `docs/tutorial` against live clusters, and checks the output shown.
//!
//! Each chapter is one test with its own cluster, which the commands of the index page start and
//! remove. The pages are read at run time. CONTRIBUTING.md describes their conventions.

mod matching;
mod page;
mod shell;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::processes::repo_path;
use integration_tests::{host, newest, vm};

use crate::cluster::compose::Docker;
use page::{Page, RunsOn, Step};
use shell::Shell;

/// The argument that selects the entry point in the guest.
pub(crate) const INSIDE: &str = "inside-tutorial";

const TUTORIAL_DIR: &str = "docs/tutorial";
const INDEX_PAGE: &str = "README.md";
const IPVS_CHAPTER: &str = "07-traffic.md";

/// Host binaries that the IPVS chapter needs in the guest, besides kubectl.
const GUEST_TOOLS: [&str; 4] = ["bash", "curl", "ipvsadm", "timeout"];
const VM_TIMEOUT: Duration = Duration::from_secs(660);

/// Lists the objects that a chapter could leave behind for the next one.
const LIST_OBJECTS: &str = "kubectl get -o name \
    all,namespaces,secrets,pvc,pv,ingresses,networkpolicies,pdb";

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = vec![
        host::trial("tutorial_index_links_every_chapter", index_links_every_chapter),
        host::trial("tutorial_matching_ignores_only_what_varies", matching::test_cases),
    ];

    let missing_clients = (!clients_dir().join("helm").exists())
        .then_some("kubectl and helm (deploy/test.sh fetches them)");

    let mut missing = host::missing_prerequisites();
    missing.extend(missing_clients);
    missing.extend(missing_tools(&["ctr", "curl", "grpc_python_plugin", "openssl"]));

    // `index_links_every_chapter` fails if the chapters cannot be listed.
    for file in chapter_files().unwrap_or_default() {
        let name = format!("root_tutorial_{}", file.trim_end_matches(".md").replace('-', "_"));
        let mut missing = missing.clone();
        if file.starts_with("01") {
            missing.extend(missing_tools(&["buildah"]));
        }

        trials.push(host::trial_unless_missing(&missing, name, move || {
            // A chapter may change its thread's mount namespace.
            let thread = std::thread::spawn(move || run_chapter(&file));
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }));
    }

    missing.extend(missing_tools(&["buildah", "restic"]));
    trials.push(host::trial_unless_missing(&missing, "root_tutorial_first_week", run_first_week));

    missing.extend(newest::missing());
    trials.push(host::trial_unless_missing(
        &missing,
        "root_tutorial_first_week_with_newest_tools",
        || newest::run_test("tutorial::root_tutorial_first_week"),
    ));

    let mut missing = vm::missing_prerequisites();
    missing.extend(missing_clients);
    missing.extend(missing_tools(&GUEST_TOOLS));
    trials.push(host::trial_unless_missing(&missing, "root_tutorial_qemu_ipvs", || {
        println!("{}", vm::run_with_files(INSIDE, install_guest_files, VM_TIMEOUT)?);
        Ok(())
    }));

    trials
}

fn missing_tools(tools: &[&'static str]) -> Vec<&'static str> {
    tools.iter().copied().filter(|tool| vm::which(tool).is_none()).collect()
}

/// Returns the directory in which `deploy/test.sh` puts kubectl and helm.
fn clients_dir() -> PathBuf {
    host::cache_path("ironclad-clients/bin")
}

fn chapter_files() -> anyhow::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(repo_path(TUTORIAL_DIR))? {
        files.push(entry?.file_name().to_string_lossy().into_owned());
    }

    files.retain(|file| file.ends_with(".md") && file != INDEX_PAGE);
    files.sort();
    Ok(files)
}

fn index_links_every_chapter() -> anyhow::Result<()> {
    let dir = repo_path(TUTORIAL_DIR);
    let index = std::fs::read_to_string(dir.join(INDEX_PAGE))?;

    for file in chapter_files()? {
        ensure!(index.contains(&format!("]({file})")), "the index does not link to {file}");

        let has_vm_steps =
            Page::read(&dir.join(&file))?.steps.iter().any(|step| step.runs_on == RunsOn::Vm);
        ensure!(has_vm_steps == (file == IPVS_CHAPTER), "only {IPVS_CHAPTER} runs in the VM");
    }
    Ok(())
}

/// Runs a chapter, except for the steps that need IPVS, and checks that it cleans up.
fn run_chapter(file: &str) -> anyhow::Result<()> {
    let repo = repo_path("");
    let mut chapter = Page::read(&repo.join(TUTORIAL_DIR).join(file))?;
    chapter.steps.retain(|step| step.runs_on != RunsOn::Vm);

    let mut shell = Shell::new(&repo, &clients_dir())?;
    if chapter.steps.iter().any(|step| step.command.contains(shell::LAB_SCRIPT)) {
        shell.isolate_lab()?;
    }

    with_cluster(&shell, &repo, || {
        let objects_before = shell.run(LIST_OBJECTS)?.text;

        if std::env::var_os("TUTORIAL_RECORD").is_some() {
            chapter.rewrite(|step| shell.record(step))?;
        } else {
            shell.check(&chapter.steps)?;
        }

        shell.check(&[Step {
            location: format!("the cleanup of {file}"),
            command: LIST_OBJECTS.to_owned(),
            output: objects_before,
            ..Step::default()
        }])
    })
}

/// Runs the guide to the first week, with a webhook that accepts everything.
fn run_first_week() -> anyhow::Result<()> {
    let repo = repo_path("");
    let page = Page::read(&repo.join("docs/operations/first-week.md"))?;
    let shell = Shell::new(&repo, &clients_dir())?;

    // Otherwise Buildah builds the image.
    let docker = std::env::var_os(newest::VARIABLE).map(|_| Docker::start()).transpose()?;
    if let Some(docker) = &docker {
        shell.run(&format!("export DOCKER_HOST={}", docker.address()))?;
        shell.run(&format!(
            "mkdir ~/.docker && ln -s {} ~/.docker/cli-plugins",
            std::env::var(newest::VARIABLE)?
        ))?;
    }

    with_cluster(&shell, &repo, || {
        let webhook = std::net::TcpListener::bind("127.0.0.1:0")?;
        shell.run(&format!("export WEBHOOK=http://{}/topic", webhook.local_addr()?))?;
        std::thread::spawn(move || {
            webhook
                .incoming()
                .try_for_each(|stream| crate::cluster::problems::receive(&stream?, 200).map(drop))
        });

        shell.check(&page.steps)
    })
}

/// Runs the index page, with `body` before its last command, which removes the cluster.
fn with_cluster(
    shell: &Shell,
    repo: &Path,
    body: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let index = Page::read(&repo.join(TUTORIAL_DIR).join(INDEX_PAGE))?;
    let (setup, teardown) = index.steps.split_at(index.steps.len() - 1);
    host::add_uplink("192.0.2.10", "192.0.2.1")?;

    shell.check(setup)?;
    body()?;
    shell.check(teardown)
}

fn install_guest_files(root: &Path) -> anyhow::Result<()> {
    let bin = root.join("usr/bin");
    for tool in GUEST_TOOLS {
        vm::install(&vm::which(tool).context(tool)?, &bin.join(tool), root)?;
    }
    vm::install(&clients_dir().join("kubectl"), &bin.join("kubectl"), root)?;

    let docs = repo_path("docs").display().to_string();
    host::output("cp", &["-r", &docs, &root.display().to_string()]).map(drop)
}

/// Entry point in the guest.
pub(crate) fn main() -> ExitCode {
    match run_in_guest() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the steps that need IPVS, and those that lead up to them.
fn run_in_guest() -> anyhow::Result<()> {
    host::output("ip", &["link", "set", "lo", "up"])?;

    let repo = Path::new("/");
    let mut chapter = Page::read(&repo.join(TUTORIAL_DIR).join(IPVS_CHAPTER))?;
    chapter.steps.retain(|step| step.runs_on != RunsOn::Host);

    let shell = Shell::new(repo, Path::new("/usr/bin"))?;
    with_cluster(&shell, repo, || shell.check(&chapter.steps))
}
