//! The Kubernetes version that Sampan serves. It is spelled only here; docs/contributing.md says how to raise it.

/// The version as a literal, for `concat!`: `1.MINOR`, the `minor` number alone, or the `full` one with Sampan's own.
#[macro_export]
macro_rules! kubernetes_version {
    (minor) => {
        37
    };
    (patch) => {
        2
    };
    () => {
        concat!("1.", $crate::kubernetes_version!(minor))
    };
    (full) => {
        concat!(
            "v",
            $crate::kubernetes_version!(),
            ".",
            $crate::kubernetes_version!(patch),
            "+sampan",
            env!("CARGO_PKG_VERSION")
        )
    };
}
