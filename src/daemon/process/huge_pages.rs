//! Keeps transparent huge pages out of the heap, where they more than double what an idle node holds.
//!
//! Debian's kernel uses them unasked. The switch for the whole process is no option, because containers would inherit it.

use std::io;
use std::ops::Range;

/// Covers the allocator's first arena, which is one mapping of 1 GiB.
#[expect(clippy::disallowed_methods, reason = "a file of the kernel")]
pub(super) fn disable_for_heap() -> io::Result<()> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    disable_around(&maps, maps.as_ptr().addr())
}

#[expect(unsafe_code, reason = "madvise has no safe wrapper")]
fn disable_around(maps: &str, address: usize) -> io::Result<()> {
    let mapping = maps
        .lines()
        .filter_map(range_of)
        .find(|range| range.contains(&address))
        .ok_or(io::ErrorKind::NotFound)?;
    let start = std::ptr::without_provenance_mut(mapping.start);
    // SAFETY: this advice changes neither the content of memory nor the access to it.
    match unsafe { libc::madvise(start, mapping.len(), libc::MADV_NOHUGEPAGE) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The addresses of the mapping that a line of `/proc/self/maps` describes.
pub(super) fn range_of(line: &str) -> Option<Range<usize>> {
    let (start, end) = line.split(' ').next()?.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::alloc::{GlobalAlloc as _, Layout};

    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "tests have another global allocator")]
    fn later_allocations_get_no_huge_pages() {
        // SAFETY: the sizes are not zero.
        let allocate = |size| unsafe {
            sampan_util::allocator::Allocator
                .alloc(Layout::array::<u8>(size).unwrap())
                .addr()
        };
        let read = |name| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap();
        let first = allocate(100);
        let advised = disable_around(&read("maps"), first);

        let (later, details) = (allocate(64 << 20), read("smaps"));
        let mut lines = details
            .lines()
            .skip_while(|line| range_of(line).is_none_or(|range| !range.contains(&later)));
        let flags = lines.find(|line| line.starts_with("VmFlags:")).unwrap();
        let has_huge_pages = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        assert_eq!(
            flags.contains(" nh"),
            has_huge_pages,
            "{flags}: {advised:?}"
        );
    }
}
