package front

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

const redisVersion = "7.0.15" // redisVersion is the Redis release that the server emulates.

func (c *conn) redisPing(words [][]byte) error {
	switch len(words) {
	case 1:
		return c.writeSimple("PONG")
	case 2:
		return c.redisEcho(words)
	default:
		return c.writeArityError([]byte("ping"))
	}
}

// redisEcho handles the ECHO command. It copies the argument, because the read
// buffer may be reused before the reply has been sent.
func (c *conn) redisEcho(words [][]byte) error { return c.writeString(string(words[1])) }

func (c *conn) redisQuit([][]byte) error {
	c.writeSimple("OK")
	return errQuit
}

func (c *conn) redisReset([][]byte) error {
	c.resp3, c.name, c.authenticated = false, "", c.server.Password == ""
	return c.writeSimple("RESET")
}

// redisSelect handles the SELECT command. Only database 0 exists.
func (c *conn) redisSelect(words [][]byte) error {
	n, ok := parseInt(words[1])
	switch {
	case !ok:
		return c.writeError(textNotInteger)
	case n != 0:
		return c.writeError("ERR DB index is out of range")
	default:
		return c.writeSimple("OK")
	}
}

const textWrongPassword = "WRONGPASS invalid username-password pair or user is disabled."

// authenticate checks a Redis client's credentials and marks the connection as
// authenticated if they are valid. It returns an error reply on failure, and ""
// on success.
func (c *conn) authenticate(user, password []byte) (reason string) {
	c.counters[auths].Add(1)
	if c.server.Password == "" && string(user) == "default" ||
		c.server.Password != "" && c.server.checkPassword(password) {
		c.authenticated = true
		return ""
	}
	c.counters[authErrors].Add(1)
	return textWrongPassword
}

func (c *conn) redisAuth(words [][]byte) error {
	reason := ""
	switch {
	case len(words) > 3:
		reason = textSyntax
	case len(words) == 3:
		reason = c.authenticate(words[1], words[2])
	case c.server.Password == "":
		reason = "ERR AUTH <password> called without any password configured for the default " +
			"user. Are you sure your configuration is correct?"
	default:
		reason = c.authenticate([]byte("default"), words[1])
	}
	if reason != "" {
		return c.writeError(reason)
	}
	return c.writeSimple("OK")
}

const textBadName = "ERR Client names cannot contain spaces, newlines or special characters."

// isValidClientName reports whether b contains only printable ASCII characters
// other than space, as Redis requires of client names.
func isValidClientName(b []byte) bool {
	for _, r := range b {
		if r < '!' || r > '~' {
			return false
		}
	}
	return true
}

func (c *conn) redisHello(words [][]byte) error {
	resp3 := c.resp3
	if len(words) > 1 {
		version, ok := parseInt(words[1])
		if !ok {
			return c.writeError("ERR Protocol version is not an integer or out of range")
		}
		if version != 2 && version != 3 {
			return c.writeError("NOPROTO unsupported protocol version")
		}
		resp3 = version == 3
	}
	name := []byte(c.name)
	for i := 2; i < len(words); i++ {
		switch left := len(words) - i - 1; {
		case isOption(words[i], "AUTH") && left >= 2:
			if reason := c.authenticate(words[i+1], words[i+2]); reason != "" {
				return c.writeError(reason)
			}
			i += 2
		case isOption(words[i], "SETNAME") && left >= 1:
			if name = words[i+1]; !isValidClientName(name) {
				return c.writeError(textBadName)
			}
			i++
		default:
			return c.writeError("ERR Syntax error in HELLO option '" + stripNewlines(string(words[i])) + "'")
		}
	}
	if !c.authenticated {
		return c.writeError("NOAUTH HELLO must be called with the client already authenticated, " +
			"otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate " +
			"the client and select the RESP protocol version at the same time")
	}
	c.resp3, c.name = resp3, string(name)
	c.writeMapLen(7)
	c.writeString("server")
	c.writeString("redis")
	c.writeString("version")
	c.writeString(redisVersion)
	c.writeString("proto")
	if resp3 {
		c.writeInt(3)
	} else {
		c.writeInt(2)
	}
	c.writeString("id")
	c.writeInt(c.id)
	c.writeString("mode")
	c.writeString("standalone")
	c.writeString("role")
	c.writeString("master")
	c.writeString("modules")
	return c.writeArrayLen(0)
}

func (c *conn) redisClient(words [][]byte) error {
	sub := strings.ToUpper(string(words[1][:min(len(words[1]), maxCommandLen)]))
	want := map[string]int{"ID": 2, "GETNAME": 2, "SETNAME": 3, "SETINFO": 4, "HELP": 2}[sub]
	switch {
	case want == 0:
		return c.unknownSubcommand("CLIENT", words[1])
	case len(words) != want:
		return c.writeArityError([]byte("client|" + strings.ToLower(sub)))
	}
	switch sub {
	case "ID":
		return c.writeInt(c.id)
	case "GETNAME":
		if c.name == "" {
			return c.writeNull()
		}
		return c.writeString(c.name)
	case "SETNAME":
		if !isValidClientName(words[2]) {
			return c.writeError(textBadName)
		}
		c.name = string(words[2])
		return c.writeSimple("OK")
	case "SETINFO": // The client's library name and version are accepted but ignored.
		return c.writeSimple("OK")
	default:
		return c.writeStrings([]string{"CLIENT ID|GETNAME|SETNAME <name>|SETINFO <attribute> <value>"})
	}
}

func (c *conn) redisTime([][]byte) error {
	now := time.Now()
	return c.writeStrings([]string{strconv.FormatInt(now.Unix(), 10), strconv.Itoa(now.Nanosecond() / 1000)})
}

// redisInfo handles the INFO command. It returns only the sections that apply
// to peercache. The memory and keyspace figures cover only the part of the
// cache that is stored on this node.
func (c *conn) redisInfo(words [][]byte) error {
	s := c.server
	n, open, total, rejected := s.totalCounters()
	of := func(c counter) int64 { return n[c].Load() }
	stats := s.Cache.Stats()
	uptime := int64(time.Since(s.state.startTime) / time.Second)
	sections := []struct {
		name string
		text string
	}{
		{"Server", fmt.Sprintf(
			"redis_version:%s\r\nredis_mode:standalone\r\nserver_name:peercache\r\n"+
				"process_id:%d\r\nuptime_in_seconds:%d\r\nuptime_in_days:%d\r\n",
			redisVersion, os.Getpid(), uptime, uptime/86400)},
		{"Clients", fmt.Sprintf("connected_clients:%d\r\nmaxclients:%d\r\n", open, s.maxConns())},
		{"Memory", fmt.Sprintf("used_memory:%d\r\nmaxmemory_policy:allkeys-lru\r\n", stats.Bytes)},
		{"Stats", fmt.Sprintf(
			"total_connections_received:%d\r\ntotal_commands_processed:%d\r\n"+
				"total_net_input_bytes:%d\r\ntotal_net_output_bytes:%d\r\n"+
				"rejected_connections:%d\r\nexpired_keys:%d\r\nevicted_keys:%d\r\n"+
				"keyspace_hits:%d\r\nkeyspace_misses:%d\r\n",
			total, of(requests),
			of(bytesRead), of(bytesWritten),
			rejected, stats.Expirations, stats.Evictions,
			of(getHits), max(of(gets)-of(getHits), 0))},
		{"Replication", "role:master\r\nconnected_slaves:0\r\n"},
		{"Keyspace", fmt.Sprintf("db0:keys=%d,expires=0,avg_ttl=0\r\n", stats.Entries)},
	}
	var text strings.Builder
	for _, section := range sections {
		wanted := len(words) == 1
		for _, w := range words[1:] {
			wanted = wanted || isOption(w, strings.ToUpper(section.name)) ||
				isOption(w, "ALL") || isOption(w, "DEFAULT") || isOption(w, "EVERYTHING")
		}
		if wanted {
			if text.Len() > 0 {
				text.WriteString("\r\n")
			}
			text.WriteString("# " + section.name + "\r\n" + section.text)
		}
	}
	return c.writeVerbatim(text.String())
}
