//! The libFuzzer entry point of the `ingress_annotations` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::ingress_annotations(data));
