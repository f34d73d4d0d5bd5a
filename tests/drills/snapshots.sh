#!/bin/sh
# Overwritten data is recovered through a view, a clone, streams and a rollback, and a deleted volume from the trash.
. tests/drills/words.sh
begin 3
import_random db
manual 'ubsctl snapshot create data@nightly log@nightly' log=db nightly=mon
head -c 24M /dev/urandom > "$work/tue.img"
attach() { ubsctl volume attach "$1" --on dev --via nbd --wait; }
nbdcopy --flush "$work/tue.img" "$(attach db)"
ubsctl snapshot create db@tue

say "a view and a clone"
manual 'ubsctl snapshot view data@mon data-mon' data=db
nbdcopy "$(attach db-mon)" - | cmp - "$work/db.img"
manual 'ubsctl snapshot clone data@mon data2 --wait' data=db
manual 'ubsctl volume flatten data2 --wait' data=db

say "a full and an incremental stream"
set -- data@=db@ "[a-z]*\.ubs=$work/&" "data.img=$work/streamed.img"
manual 'ubsctl snapshot export data@mon --to mon.ubs' "$@"
manual 'ubsctl snapshot export data@tue --since mon --to tue.ubs' "$@"
manual 'ubsctl snapshot import --from mon.ubs --to data.img && ubsctl snapshot import --from tue.ubs --to data.img' "$@"
cmp "$work/tue.img" "$work/streamed.img"

say "a rollback"
manual 'ubsctl volume detach data --wait' data=db
manual_exits 0 'ubsctl snapshot rollback data@mon --yes --wait' data=db
check_content db
manual 'ubsctl volume set db --reserve 150GiB --wait' 150GiB=96MiB

say "the trash"
manual 'ubsctl volume delete old1 old2 --yes --keep-for 7d' 'old1 old2=db2'
manual 'ubsctl volume restore old1' old1=db2
check_content db2 db
end "old data was recovered in five ways"
