module service

go 1.22

require (
	github.com/gomodule/redigo v0.0.0
	tollgate v0.0.0
)

replace tollgate => ../../../../clients/go

// Debian's golang-github-gomodule-redigo-dev.
replace github.com/gomodule/redigo => /usr/share/gocode/src/github.com/gomodule/redigo
