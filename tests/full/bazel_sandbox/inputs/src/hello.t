use strict;
use warnings;
use Test::More tests => 2;
open(my $log, '>', 'hello.t.log') or die "hello.t.log: $!";
ok(print($log "hello\n"), 'writes');
is(1 + 1, 2, 'adds');
