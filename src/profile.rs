//! The build script of the crates that use `cfg(dev_profile)`, which marks an unoptimised build with overflow checks.
//! `debug_assertions` cannot detect such a build, because the dev profile disables them.

fn main() {
    println!("cargo::rerun-if-env-changed=PROFILE");
    println!("cargo::rustc-check-cfg=cfg(dev_profile)");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-cfg=dev_profile");
    }
}
