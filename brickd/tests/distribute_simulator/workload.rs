//! The programs that run on the simulated mounts.

use std::cell::RefCell;
use std::rc::Rc;

use mortar_common::FsError;
use mortar_proto::data::RenameMode;

use super::client::Client;
use super::history::HISTORY_MAX_MS;
use super::ledger::Ledger;
use super::model::{Action, Kind, is_shared, split};

/// Number of actions that each client draws.
const ACTIONS: u32 = 60;

/// Runs random actions on the client's own names, and compares each result with the model.
pub(super) async fn verify(mut client: Client, ledger: Rc<RefCell<Ledger>>) {
    let (world, prefix) = (Rc::clone(&client.world), format!("c{}-", client.session));
    let mut tree = ledger.borrow().initial.clone();
    for _ in 0..ACTIONS {
        let action = tree.random_action(&world, &prefix, &client);
        let Some(((expected, after), action)) = action.and_then(|it| Some((tree.after(&it)?, it)))
        else {
            continue;
        };
        let mut possible = vec![tree.clone(), after.clone()];
        if let Action::Rename(_, to, _) | Action::Whiteout(_, to, _) = &action {
            // A replaced directory is removed in its home set first.
            possible.extend(tree.after(&Action::Rmdir(to.clone())).map(|it| it.1));
        }
        ledger
            .borrow_mut()
            .expected
            .insert(prefix.clone(), possible);
        ledger.borrow_mut().begin(&action, &tree);
        world.trace(|| format!("client {} begins {action:?}", client.session));
        let result = client.run(&action, &tree).await;
        // A mount would now place the new object in another set.
        if !matches!(
            (&action, result),
            (Action::Create(..), Err(FsError::SetDown))
        ) {
            assert_eq!(result.map(drop), expected, "{action:?}");
            if let (Action::Stat(path), Ok(object)) = (&action, result) {
                assert_eq!(Kind::File(object.size), tree.0[path].kind, "{action:?}");
            }
            ledger.borrow_mut().succeed(&action, &tree);
            tree = after;
        }
        let settled = vec![tree.clone()];
        ledger.borrow_mut().expected.insert(prefix.clone(), settled);
        if let Some(path) = world.pick(tree.0.keys()).filter(|_| world.one_in(3)) {
            let names = client.list(tree.parent_of(path)).await;
            assert_eq!(
                names.iter().filter(|it| **it == split(path).1).count(),
                1,
                "{path} in {names:?}"
            );
        }
    }
}

/// Runs random actions on names that all clients use, and kills some of the callers.
pub(super) async fn race(mut client: Client, ledger: Rc<RefCell<Ledger>>, moves_trees: bool) {
    let world = Rc::clone(&client.world);
    for _ in 0..ACTIONS {
        let tree = world.walk().tree;
        let action = tree.random_action(&world, "n", &client);
        let set_of = |path: &str| world.layout().home_of(tree.parent_of(path));
        let is_tracked = |action: &Action| match action {
            Action::Append(_) | Action::Whiteout(..) => false,
            // Within one set, a replace may remove a file that the client has not seen.
            Action::Rename(from, to, RenameMode::RenameReplace)
                if moves_trees || set_of(from) == set_of(to) =>
            {
                false
            }
            _ => true,
        };
        let Some(action) = action.filter(|it| is_tracked(it) && tree.after(it).is_some()) else {
            continue;
        };
        let patience_ms = match world.one_in(5) {
            true => world.draw(0..200),
            false => HISTORY_MAX_MS,
        };
        client.killed_at_ms = world.clock_ms.get() + patience_ms;
        ledger.borrow_mut().begin(&action, &tree);
        world.trace(|| format!("client {} begins {action:?}", client.session));
        if client.run(&action, &tree).await.is_ok() {
            ledger.borrow_mut().succeed(&action, &tree);
        }
    }
}

/// Moves the same few directories into each other, and kills many of the callers.
pub(super) async fn move_directories(mut client: Client, ledger: Rc<RefCell<Ledger>>) {
    let world = Rc::clone(&client.world);
    for number in 0..ACTIONS / 2 {
        let tree = world.walk().tree;
        let movable = || world.pick(tree.0.keys().filter(|it| !is_shared(it)).cloned());
        let (Some(from), Some(other)) = (movable(), movable()) else {
            continue;
        };
        let into = |directory: &str| {
            Action::Rename(
                from.clone(),
                format!("{directory}/d{}-{number}", client.session),
                RenameMode::RenameNoreplace,
            )
        };
        let action = match world.draw(0..6) {
            0 => Action::Exchange(from.clone(), other),
            1 | 2 => into(""),
            _ => into(&other),
        };
        if tree.after(&action).is_some() {
            let patience_ms = if world.one_in(2) {
                world.draw(0..60)
            } else {
                HISTORY_MAX_MS
            };
            client.killed_at_ms = world.clock_ms.get() + patience_ms;
            ledger.borrow_mut().begin(&action, &tree);
            world.trace(|| format!("client {} begins {action:?}", client.session));
            // Any result is possible, because the other clients move the same directories.
            let _ = client.run(&action, &tree).await;
        }
    }
}

/// Renames and links any files, and gives up on a set that does not serve.
pub(super) async fn shuffle_names(mut client: Client) {
    let world = Rc::clone(&client.world);
    for number in 0..ACTIONS / 3 {
        let tree = world.walk().tree;
        let any = |is_dir| {
            world.pick(
                tree.0
                    .iter()
                    .filter(|it| (it.1.kind == Kind::Directory) == is_dir)
                    .map(|it| it.0.clone()),
            )
        };
        let (Some(from), Some(directory)) = (any(false), any(true)) else {
            return;
        };
        let to = format!("{directory}/s{}-{number}", client.session);
        let action = match world.one_in(4) {
            true => Action::Link(from, to),
            false => Action::Rename(from, to, RenameMode::RenameNoreplace),
        };
        client.killed_at_ms = world.clock_ms.get() + 100;
        world.trace(|| format!("client {} begins {action:?}", client.session));
        // Any result is possible, because the other clients use the same files.
        let _ = client.run(&action, &tree).await;
    }
}
