//! A group has used up the quota that some disks have for it. What needs new blocks must fail with EDQUOT, change
//! nothing and cost no replica.

use mortar_common::FsError;

use crate::os::group_quota::UsedUpQuota;
use crate::random::Random;
use crate::workload::content;
use crate::world::World;

const PATH: &str = "/top/of-a-group";
const GROUP: u32 = 1_000;
const BLOCK: u64 = 4_096;
const CALLS: usize = 6;

/// No other fault may strike meanwhile, and no write may be buffered.
pub fn run(world: &World, mut random: Random) {
    let [app, observer] = [(); 2].map(|()| world.any_app(&mut random));
    let mut data = content(random.next(), random.within(1..2 * BLOCK) as usize);
    app.store(PATH, &data).unwrap();
    let file = app.open(PATH, libc::O_RDWR).unwrap();
    let hole = 2 * BLOCK..random.within(8..30) * BLOCK;
    file.truncate(hole.end).unwrap();
    data.resize(hole.end as usize, 0);
    file.set_group(GROUP).unwrap();
    let replicas = world.pool.replicas_of(world.set_of(PATH));
    let mut hosts = Vec::from_iter(replicas.iter().map(|it| it.host));
    if random.percent(40) {
        hosts = vec![random.pick(&hosts)];
    }
    let quota = UsedUpQuota::of(GROUP, &hosts);
    for _ in 0..CALLS {
        let len = random.within(1..4 * BLOCK);
        // docs/reference/guarantees.md: only an append can be undone on the replicas that have stored it.
        let offset = match hosts.len() == replicas.len() && random.percent(60) {
            true => random.within(hole.start..hole.end - len),
            false => hole.end + random.pick(&[0, 1 << 20]),
        };
        let refused = file.write(offset, &vec![1; len as usize]);
        assert_eq!(refused.map_err(|it| it.error), Err(FsError::Quota));
        assert!(
            observer.load(PATH).unwrap() == data,
            "a refused write has had an effect"
        );
    }
    drop((quota, file));
    app.remove(PATH).unwrap();
    world.sync_disks();
}
