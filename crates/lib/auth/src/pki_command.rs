//! `ironclad-pki`: generates a cluster's certificates for daemons that run as separate processes.
#![allow(clippy::disallowed_methods)] // A standalone command that reads the system time once.

use std::process::ExitCode;

use anyhow::Context as _;

use crate::cert_dir::{API_HOSTS, CertDir};
use crate::pki::Subject;

const USAGE: &str = "Generate any missing certificates of an Ironclad cluster\n\nUsage: ironclad-pki DIR \
     [HOST]... [--node NAME=ADDRESS]...\n\n  DIR                    Output directory for ca, \
     apiserver, admin, scheduler and other files\n  HOST                   Additional DNS names \
     and IP addresses of the API server\n  --node NAME=ADDRESS    Also issue node-NAME, a \
     client and serving certificate for that node";

/// Runs the command with the arguments of this process.
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ironclad-pki: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let Some(dir) = args.next().filter(|a| !a.starts_with('-')) else {
        println!("{USAGE}");
        return Ok(());
    };

    let mut hosts = Vec::new();
    let mut nodes = Vec::new();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--node" => {
                let node = args.next().context("--node needs NAME=ADDRESS")?;
                let (name, address) = node.split_once('=').context("--node needs NAME=ADDRESS")?;
                nodes.push((name.to_owned(), address.to_owned()));
            }
            flag if flag.starts_with('-') => anyhow::bail!("unknown argument {flag:?}\n{USAGE}"),
            _ => hosts.push(arg),
        }
    }

    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let cluster = CertDir::open(std::path::Path::new(&dir), i64::try_from(now)?)?;
    cluster.ensure_component_credentials()?;

    let hosts = API_HOSTS.iter().map(ToString::to_string).chain(hosts);
    let subject = Subject::client("kube-apiserver", None).serving(hosts);
    cluster.reissue_certificate("apiserver", &subject)?;

    for (name, address) in nodes {
        let subject = Subject::client(&format!("system:node:{name}"), Some("system:nodes"));
        cluster.reissue_certificate(&format!("node-{name}"), &subject.serving([name, address]))?;
    }

    println!("certificates are in {dir}");
    Ok(())
}
