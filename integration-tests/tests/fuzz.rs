//! Runs the fuzz targets on mutated seeds as part of the normal test run.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

#[path = "../../fuzz/src/lib.rs"]
#[allow(unreachable_pub)] // a crate of its own elsewhere
mod targets;

/// Inputs per target. `cargo fuzz` runs as many as time allows.
const CASES: u32 = 1500;
const CHANGES_MAX: usize = 6;

/// Maximum size of each target's checked-in corpus.
const PACKED_BYTES_MAX: usize = 64 << 10;
const NOISE_BYTES_MAX: usize = 64;

/// A mutation of an input.
#[derive(Debug, Clone)]
enum Mutation {
    Set(prop::sample::Index, u8),
    Insert(prop::sample::Index, Vec<u8>),
    Cut(prop::sample::Index, prop::sample::Index),
    Repeat(prop::sample::Index, prop::sample::Index),
}

fn mutation_strategy() -> impl Strategy<Value = Mutation> {
    let at = any::<prop::sample::Index>;

    // Favour bytes that are significant in the parsed formats.
    let byte = || {
        prop_oneof![any::<u8>(), prop::sample::select(b"{}[]()\"\\,:/.=!-&*|%~\0\n 0e9".to_vec())]
    };

    prop_oneof![
        (at(), byte()).prop_map(|(at, byte)| Mutation::Set(at, byte)),
        (at(), prop::collection::vec(byte(), 1..8))
            .prop_map(|(at, bytes)| Mutation::Insert(at, bytes)),
        (at(), at()).prop_map(|(from, to)| Mutation::Cut(from, to)),
        (at(), at()).prop_map(|(from, to)| Mutation::Repeat(from, to)),
    ]
}

fn mutate(seed: &[u8], changes: &[Mutation]) -> Vec<u8> {
    let mut bytes = seed.to_vec();
    for change in changes {
        let length = bytes.len() + 1;
        let range = |a: &prop::sample::Index, b: &prop::sample::Index| {
            let a = a.index(length);
            let b = b.index(length);
            a.min(b)..a.max(b)
        };

        match change {
            Mutation::Set(at, byte) => {
                if !bytes.is_empty() {
                    let at = at.index(bytes.len());
                    bytes[at] = *byte;
                }
            }
            Mutation::Insert(at, more) => {
                drop(bytes.splice(at.index(length)..at.index(length), more.clone()))
            }
            Mutation::Cut(from, to) => drop(bytes.drain(range(from, to))),
            Mutation::Repeat(from, to) => {
                let part = bytes[range(from, to)].to_vec();
                bytes.extend(part);
            }
        }
    }

    bytes
}

/// Returns the path of a target's packed corpus: inputs prefixed by a 4-byte big-endian length.
fn corpus_path(name: &str) -> std::path::PathBuf {
    integration_tests::processes::repo_path(&format!("fuzz/corpus/{name}.packed"))
}

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let packed = std::fs::read(corpus_path(name)).unwrap_or_default();
    let mut rest = packed.as_slice();
    let mut inputs = Vec::new();

    while let Some((length, more)) = rest.split_first_chunk::<4>() {
        let (input, more) = more.split_at(u32::from_be_bytes(*length) as usize);
        inputs.push(input.to_vec());
        rest = more;
    }

    inputs
}

/// Writes each target's seeds and corpus under `dir` for `cargo fuzz`.
fn unpack(dir: &std::path::Path) -> std::io::Result<()> {
    for (name, _, seeds) in targets::TARGETS {
        std::fs::create_dir_all(dir.join(name))?;
        let inputs = seeds.iter().map(|seed| seed.to_vec()).chain(corpus(name));
        for (number, input) in inputs.enumerate() {
            std::fs::write(dir.join(name).join(format!("kept-{number:04}")), input)?;
        }
    }

    Ok(())
}

/// Packs the shortest inputs under `dir`, up to `PACKED_BYTES_MAX`.
fn pack(dir: &std::path::Path) -> std::io::Result<()> {
    for (name, _, _) in targets::TARGETS {
        let Ok(files) = std::fs::read_dir(dir.join(name)) else { continue };
        let inputs: Result<Vec<_>, _> = files.map(|file| std::fs::read(file?.path())).collect();
        let mut inputs = inputs?;
        inputs.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));

        let mut bytes = Vec::new();
        for input in inputs {
            if bytes.len() + input.len() > PACKED_BYTES_MAX {
                break;
            }
            bytes.extend(u32::try_from(input.len()).unwrap_or(0).to_be_bytes());
            bytes.extend(input);
        }

        let file = corpus_path(name);
        file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(file, bytes)?;
    }

    Ok(())
}

fn run_target(name: &str) {
    let found = targets::TARGETS.iter().find(|(target_name, _, _)| *target_name == name);
    let (_, target, seeds) = found.expect("a target of this name");
    for seed in seeds.iter().map(|seed| seed.to_vec()).chain(corpus(name)) {
        target(&seed);
    }

    let input = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..NOISE_BYTES_MAX),
        (prop::sample::select(*seeds), prop::collection::vec(mutation_strategy(), 1..CHANGES_MAX))
            .prop_map(|(seed, changes)| mutate(seed, &changes)),
    ];

    let config = Config { cases: CASES, failure_persistence: None, ..Config::default() };

    // Use the same inputs in every run. Exploring new ones is left to `cargo fuzz`.
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let run = TestRunner::new_with_rng(config, rng).run(&input, |bytes| {
        target(&bytes);
        Ok(())
    });

    if let Err(error) = run {
        panic!("{error}");
    }
}

macro_rules! feeds {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            run_target(stringify!($name));
        }
    )*

    /// With `FUZZ_UNPACK=DIR` or `FUZZ_PACK=DIR`, this also exports or imports the corpus for `just
    /// fuzz`.
    #[test]
    fn every_target_is_fed_and_built() {
        let fed = [$(stringify!($name)),*];
        let known: Vec<&str> = targets::TARGETS.iter().map(|(name, _, _)| *name).collect();
        assert_eq!(fed.to_vec(), known);
        for name in known {
            let path = format!("fuzz/fuzz_targets/{name}.rs");
            assert!(integration_tests::processes::repo_path(&path).exists(), "{path}");
        }
        let dir = |variable: &str| std::env::var_os(variable).map(std::path::PathBuf::from);
        if let Some(dir) = dir("FUZZ_UNPACK") {
            unpack(&dir).expect("the corpus is written");
        }
        if let Some(dir) = dir("FUZZ_PACK") {
            pack(&dir).expect("the corpus is kept");
        }
    }};
}

feeds! {
    request websocket encryption spdy authentication_config admission_config authorization_config
    audit_policy grpc_outline apply table rules expression definition label_selector field_selector
    quantity instant json_path json_text yaml_text object protobuf json_patch merge_patch
    strategic_patch etcd_request auth_request store_op peer_message store_record dns_name
    ingress_path ingress_annotations htpasswd proxy_header
}
