//! Tests of the allocator, as the global one of this program.

use super::*;

#[global_allocator]
static ALLOCATOR: CachingAllocator = CachingAllocator;

/// The bytes that this thread's lists hold, which are freed.
fn take_cached_bytes() -> usize {
    SizeClass::all().map(|class| FreeList::of(class).clear(class)).sum()
}

#[test]
fn each_class_has_one_size_which_fits_its_blocks() {
    let mut sizes = [None; CLASSES];
    for size in 1..=BLOCK_BYTES_MAX {
        let class = SizeClass::of(size, ALIGNMENT).unwrap();
        assert!((size..size + COARSE_STEP).contains(&class.layout.size()), "{size}");
        assert_eq!(*sizes[class.index].get_or_insert(class.layout.size()), class.layout.size());
    }
    assert!(sizes.iter().all(Option::is_some));
    for (size, alignment) in [(0, 1), (BLOCK_BYTES_MAX + 1, 1), (64, 2 * ALIGNMENT)] {
        assert!(SizeClass::of(size, alignment).is_none());
    }
}

#[test]
fn the_last_freed_block_is_reused_and_the_cache_is_limited() {
    let fill = || drop((1..=BLOCK_BYTES_MAX).map(Vec::<u8>::with_capacity).collect::<Vec<_>>());
    fill();
    assert_eq!(take_cached_bytes(), 0);
    let cache = ThreadCache::start();
    let address_of = |size| {
        let block = Vec::<u8>::with_capacity(size);
        block.as_ptr().addr()
    };
    assert_eq!(address_of(100), address_of(97));
    fill();
    let bytes = take_cached_bytes();
    assert!((900 << 10..1700 << 10).contains(&bytes), "{bytes}");
    fill();
    drop(cache);
    fill();
    assert_eq!(take_cached_bytes(), 0);
}

#[test]
fn blocks_keep_their_content_when_they_are_resized_and_change_threads() {
    let work = |mut blocks: Vec<Vec<u8>>, mut state: u64| {
        let _cache = ThreadCache::start();
        for _ in 0..20_000 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let (at, size) =
                ((state >> 56) as u8, (state >> 32) as usize % (4 << (state >> 20 & 15)));
            let block = &mut blocks[usize::from(at)];
            assert!(*block == vec![at; block.len()]);
            if state >> 28 & 3 == 0 {
                *block = vec![0; size];
                assert!(block.iter().all(|byte| *byte == 0));
                block.fill(at);
            } else {
                block.resize(size, at);
                block.shrink_to_fit();
            }
        }
        blocks
    };
    let run = |blocks, seed| std::thread::spawn(move || work(blocks, seed)).join().unwrap();
    (1..=3).fold(vec![Vec::new(); 256], run);
}
