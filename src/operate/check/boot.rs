//! Where this operating system keeps the kernel command line.

use std::path::Path;

/// A file, and where in it kernel parameters go. The first that exists is the one in use: Raspberry Pi OS leaves a stub
/// at the old `/boot/cmdline.txt`, and `extlinux.conf` is generated where one of the files before it exists.
const FILES: &[(&str, &str)] = &[
    (
        "/boot/firmware/cmdline.txt",
        "the end of the single line in {}",
    ),
    ("/boot/cmdline.txt", "the end of the single line in {}"),
    ("/boot/armbianEnv.txt", "extraargs= in {}"),
    ("/boot/dietpiEnv.txt", "extraargs= in {}"),
    ("/boot/orangepiEnv.txt", "extraargs= in {}"),
    (
        "/etc/update-extlinux.conf",
        "default_kernel_opts in {}, run update-extlinux",
    ),
    (
        "/etc/default/u-boot",
        "U_BOOT_PARAMETERS in {}, run u-boot-update",
    ),
    ("/boot/extlinux/extlinux.conf", "the append line in {}"),
    (
        "/usr/sbin/grubby",
        "the kernel command line with {} --update-kernel=ALL --args=...",
    ),
    (
        "/etc/default/grub",
        "GRUB_CMDLINE_LINUX in {}, run update-grub (or grub-mkconfig)",
    ),
    ("/etc/kernel/cmdline", "{}, reinstall the kernel package"),
];

/// Completes the sentence "add PARAMETER to …".
pub(super) fn command_line_location(exists: impl Fn(&Path) -> bool) -> String {
    match FILES.iter().find(|(path, _)| exists(Path::new(path))) {
        Some((path, text)) => text.replace("{}", path),
        None => "the kernel command line in your boot loader's configuration".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_this_system_is_named() {
        for (present, expected) in [
            (
                &["/boot/cmdline.txt", "/boot/firmware/cmdline.txt"][..],
                "in /boot/firmware/cmdline.txt",
            ),
            (&["/boot/cmdline.txt"], "in /boot/cmdline.txt"),
            (
                &["/etc/default/grub", "/boot/armbianEnv.txt"],
                "extraargs= in /boot/armbianEnv.txt",
            ),
            (
                &["/boot/extlinux/extlinux.conf", "/etc/default/u-boot"],
                "u-boot-update",
            ),
            (&["/etc/default/grub"], "update-grub"),
            (&[], "your boot loader"),
        ] {
            let found =
                command_line_location(|path| present.iter().any(|one| Path::new(one) == path));
            assert!(found.contains(expected), "{found}");
        }
    }
}
