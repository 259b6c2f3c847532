//! Unmaps the pages of the executable that the daemon no longer runs.
//!
//! Start-up touches code that is never needed again: relocations, option parsing, key generation, bootstrap. Unmapped
//! pages stay in the page cache, where the kernel reclaims them first, and those in use come back without a disk read.

use std::io;
use std::ops::Range;
use std::time::Duration;

use sampan_util::task;

use super::huge_pages::range_of;

/// By then the components have started and adopted their Pods.
const START_UP: Duration = Duration::from_secs(30);
/// Rare work, such as a backup, would otherwise add up over the months.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Releases the pages after start-up, and then at intervals.
pub(crate) async fn release_periodically() {
    tokio::time::sleep(START_UP).await;
    loop {
        if let Ok(Err(error)) = task::spawn_blocking(release).await {
            tracing::debug!(%error, "cannot release the pages of the executable");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[expect(unsafe_code, reason = "madvise has no safe wrapper")]
#[expect(clippy::disallowed_methods, reason = "a file of the kernel")]
fn release() -> io::Result<()> {
    let smaps = std::fs::read("/proc/self/smaps")?;
    let own_code = (release as *const ()).addr();
    for range in clean_ranges(&String::from_utf8_lossy(&smaps), own_code) {
        let start = std::ptr::without_provenance_mut(range.start);
        // SAFETY: the range maps the executable for the life of the process, is read-only and equals the file, so the
        // next access reads the same content.
        if unsafe { libc::madvise(start, range.len(), libc::MADV_DONTNEED) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// One entry of `/proc/self/smaps`.
struct Mapping<'a> {
    range: Range<usize>,
    permissions: &'a str,
    /// The device and inode.
    file: (&'a str, &'a str),
    anonymous_kib: Option<u64>,
    swap_kib: Option<u64>,
}

impl Mapping<'_> {
    /// Whether the content is known to equal the file's. Relocated data is read-only too, but the loader has changed it.
    fn is_clean(&self) -> bool {
        !self.permissions.contains('w') && self.anonymous_kib == Some(0) && self.swap_kib == Some(0)
    }
}

fn parse(smaps: &str) -> Vec<Mapping<'_>> {
    let mut mappings: Vec<Mapping<'_>> = Vec::new();
    for line in smaps.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match (range_of(line), &words[..], mappings.last_mut()) {
            (Some(range), &[_, permissions, _, device, inode, ..], _) => mappings.push(Mapping {
                range,
                permissions,
                file: (device, inode),
                anonymous_kib: None,
                swap_kib: None,
            }),
            (_, ["Anonymous:", size, _], Some(last)) => last.anonymous_kib = size.parse().ok(),
            (_, ["Swap:", size, _], Some(last)) => last.swap_kib = size.parse().ok(),
            _ => {}
        }
    }
    mappings
}

/// The clean mappings of the executable whose code is at `address`: the code, and the constants next to it.
fn clean_ranges(smaps: &str, address: usize) -> Vec<Range<usize>> {
    let mappings = parse(smaps);
    let own = mappings
        .iter()
        .find(|mapping| mapping.range.contains(&address));
    let Some(own) = own.filter(|own| own.file.1 != "0") else {
        return Vec::new();
    };

    // A mapping of the same file elsewhere, such as a backtrace's, may end at any time.
    let is_adjacent = |mapping: &Mapping<'_>| {
        mapping.range.start <= own.range.end && own.range.start <= mapping.range.end
    };
    mappings
        .iter()
        .filter(|mapping| mapping.file == own.file && is_adjacent(mapping) && mapping.is_clean())
        .map(|mapping| mapping.range.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_pages_that_equal_the_executable_are_released() {
        const CLEAN: &str = "Anonymous: 0 kB\nSwap: 0 kB";
        for (neighbour, details, is_released) in [
            (
                "2000-3000 r--p 0 fe:00 7 /bin/sampan (deleted)",
                CLEAN,
                true,
            ),
            (
                "2000-3000 r--p 0 fe:00 7",
                "Anonymous: 4 kB\nSwap: 0 kB",
                false,
            ),
            (
                "2000-3000 r--p 0 fe:00 7",
                "Anonymous: 0 kB\nSwap: 4 kB",
                false,
            ),
            ("2000-3000 r--p 0 fe:00 7", "", false),
            ("2000-3000 rw-p 0 fe:00 7", CLEAN, false),
            ("2000-3000 r--p 0 fe:00 8", CLEAN, false),
            ("8000-9000 r--p 0 fe:00 7", CLEAN, false),
        ] {
            let smaps = format!("1000-2000 r-xp 0 fe:00 7\n{CLEAN}\n{neighbour}\n{details}");
            let ranges = clean_ranges(&smaps, 0x1800);
            assert_eq!(ranges[0], 0x1000..0x2000);
            assert_eq!(ranges.len() == 2, is_released, "{smaps}");
        }
    }

    #[test]
    #[expect(unsafe_code, reason = "sysconf has no safe wrapper")]
    fn a_released_page_leaves_the_process_and_comes_back_unchanged() {
        use std::os::unix::fs::FileExt as _;

        // So large that no other test's page fault maps its middle, not even with a huge page.
        static CONSTANT: [u8; 5 << 20] = [7; 5 << 20];
        let middle = &CONSTANT[CONSTANT.len() / 2];
        // SAFETY: it takes no pointer.
        let page_size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let is_mapped = || {
            let page = std::ptr::from_ref(middle).addr() / page_size;
            let mut entry = [0; 8];
            let pagemap = std::fs::File::open("/proc/self/pagemap").unwrap();
            pagemap.read_exact_at(&mut entry, page as u64 * 8).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };

        for _ in 0..2 {
            assert_eq!(*std::hint::black_box(middle), 7);
            assert!(is_mapped());
            release().unwrap();
            assert!(!is_mapped());
        }
    }
}
