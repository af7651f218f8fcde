hello: hello.c hello.h
	$(CC) -O1 -o $@ hello.c

check: hello
	./hello | tee hello.log

clean:
	rm -f hello hello.log

.PHONY: check clean
