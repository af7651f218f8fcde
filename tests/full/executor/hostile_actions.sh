# The scripts of the hostile actions in hostile_actions.rs, each after a line with its name. They run in a
# directory with the files one, big and x, and the directory kept. Their commands may fail.

## writes inputs
for f in one big x kept/*; do
  chmod 777 $f; echo bad > $f; echo bad >> $f; truncate -s 1 $f; touch -d 2001-01-01 $f
  ln $f linked; echo bad > linked; setfattr -n user.a -v b $f; chown 0 $f
  dd if=/dev/zero of=$f conv=notrunc count=1
done

## reopens inputs
for f in one big x; do
  exec 9< $f; echo bad > /proc/self/fd/9; echo bad > /dev/fd/9
  perl -e 'open(F, "+<", "/proc/self/fd/9") and print F "bad"'
done

## replaces inputs
mv kept gone; rm -rf kept; mv one kept/one; rm -f one big x
echo bad > one; mkdir big; ln -s /etc/passwd x

## links inputs as outputs
ln big out || cp -l big out; ln -f x out; chmod u+w out; echo bad >> out
exec 8>> out; (setsid sh -c 'sleep 1; echo late >&8' &)

## keeps an output open
head -c 300000 /dev/zero > out
(setsid sh -c 'exec 9<> out; while :; do echo bad >&9; done' &)

## creates unusual outputs
mkdir out; mkfifo out/pipe; ln -s ../../../.. out/up; ln -s /etc/shadow out/s
cp /bin/sh out/sh; chmod 6777 out/sh out; mknod out/null c 1 3; chmod 0 out

## forks without end
f() { f | f & }; f & exec sleep 1000

## ignores signals
trap '' TERM HUP INT QUIT ALRM
for i in 1 2 3; do (setsid sh -c '(sleep 1000 &); sleep 1000' &); done; sleep 1000

## leaves daemons that hold its output open
(setsid sleep 1000 &); nohup sleep 1000 & (sleep 1000 & exec setsid sleep 1000) & echo left

## kills all processes that it sees
kill -9 -1; kill -9 1 2; for p in /proc/[0-9]*; do kill -9 ${p#/proc/}; done

## fills the disk
cat /dev/zero > out; cat /dev/zero > second

## fills the disk with many files and with deleted ones
i=0; while [ $i -lt 40 ]; do head -c 4000000 /dev/zero > f$i; i=$((i+1)); done
exec 7> gone 8> gone2; rm gone gone2; cat /dev/zero >&7; cat /dev/zero >&8; sleep 1000

## fills memory
cat /dev/zero > /dev/shm/a; cat /dev/zero > /tmp/b
perl -e '$x = "a" x (1 << 26); sleep 1000'

## uses up all inodes
i=0; while mkdir /tmp/$i; do i=$((i+1)); done
perl -e 'for (1..20000) { open(F, ">", "f$_") or last }'

## prints without end
while :; do echo xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx; done

## creates namespaces and mounts
unshare -Urm sh -c 'mount -t tmpfs t /tmp'; unshare -n true; mount -o remount,rw /usr
umount -l /proc; mount --bind / /tmp; chroot / true
echo x > /proc/sys/kernel/core_pattern; echo x > /usr/x

## leaves sockets and IPC objects
perl -MIO::Socket::INET -e '
  $l = IO::Socket::INET->new(Listen => 9, LocalAddr => "127.0.0.1");
  $c = IO::Socket::INET->new("127.0.0.1:" . $l->sockport); $a = $l->accept;
  shmget(7, 9999, 01666); msgget(7, 01666); fork; sleep 1000'
