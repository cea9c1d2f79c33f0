package redis

import (
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/resp"
)

const redisVersion = "7.0.15" // redisVersion is the Redis release that the server emulates.

func (c call) cmdPing(words [][]byte) (resp.Value, error) {
	switch len(words) {
	case 1:
		return resp.Status("PONG"), nil
	case 2:
		return c.cmdEcho(words)
	default:
		return fail(arityError("ping"))
	}
}

// cmdEcho handles the ECHO command. It copies the argument, because the read
// buffer may be reused before the reply has been sent.
func (c call) cmdEcho(words [][]byte) (resp.Value, error) {
	return resp.String(string(words[1])), nil
}

func (c call) cmdQuit([][]byte) (resp.Value, error) {
	c.quit = true
	return okReply(), nil
}

func (c call) cmdReset([][]byte) (resp.Value, error) {
	c.endTransaction()
	c.RESP3 = false
	c.settings = settings{}
	c.Authenticated = c.Manager.Password == ""
	return resp.Status("RESET"), nil
}

// cmdSelect handles the SELECT command. It does not open the database, because
// that can fail and some clients continue in database 0 after a failed SELECT.
// The first command that uses the database opens it.
func (c call) cmdSelect(words [][]byte) (resp.Value, error) {
	n, ok := resp.ParseInt(words[1])
	switch {
	case !ok:
		return fail(textNotInteger)
	case n < 0 || n >= numDatabases:
		return fail("ERR DB index is out of range")
	default:
		c.selected = int(n)
		return okReply(), nil
	}
}

const textWrongPassword = "WRONGPASS invalid username-password pair or user is disabled."

// authenticate checks a Redis client's credentials and marks the connection as
// authenticated if they are valid. It returns an error reply on failure, and ""
// on success.
func (c *conn) authenticate(user, password []byte) (reason string) {
	c.Counters[clientconn.Auths].Add(1)
	if (c.Manager.Password == "" && string(user) == "default") ||
		(c.Manager.Password != "" && c.Manager.CheckPassword(password)) {
		c.Authenticated = true
		return ""
	}
	c.Counters[clientconn.AuthErrors].Add(1)
	return textWrongPassword
}

func (c call) cmdAuth(words [][]byte) (resp.Value, error) {
	reason := ""
	switch {
	case len(words) > 3:
		reason = textSyntax
	case len(words) == 3:
		reason = c.authenticate(words[1], words[2])
	case c.Manager.Password == "":
		reason = "ERR AUTH <password> called without any password configured for the default " +
			"user. Are you sure your configuration is correct?"
	default:
		reason = c.authenticate([]byte("default"), words[1])
	}
	if reason != "" {
		return fail(reason)
	}
	return okReply(), nil
}

const textBadName = "ERR Client names cannot contain spaces, newlines or special characters."

// isValidClientName reports whether b contains only printable ASCII characters
// other than space, as Redis requires of client names, and is small enough to be
// kept outside the buffer budget.
func isValidClientName(b []byte) bool {
	for _, r := range b {
		if r < '!' || r > '~' {
			return false
		}
	}
	return len(b) <= clientconn.MaxSmallBuffer
}

func (c call) cmdHello(words [][]byte) (resp.Value, error) {
	resp3 := c.RESP3
	if len(words) > 1 {
		version, ok := resp.ParseInt(words[1])
		if !ok {
			return fail("ERR Protocol version is not an integer or out of range")
		}
		if version != 2 && version != 3 {
			return fail("NOPROTO unsupported protocol version")
		}
		resp3 = version == 3
	}
	name := []byte(c.name)
	for i := 2; i < len(words); i++ {
		switch left := len(words) - i - 1; {
		case isOption(words[i], "AUTH") && left >= 2:
			if reason := c.authenticate(words[i+1], words[i+2]); reason != "" {
				return fail(reason)
			}
			i += 2
		case isOption(words[i], "SETNAME") && left >= 1:
			name = words[i+1]
			if !isValidClientName(name) {
				return fail(textBadName)
			}
			i++
		default:
			return fail("ERR Syntax error in HELLO option '" + string(words[i]) + "'")
		}
	}
	if !c.Authenticated {
		return fail("NOAUTH HELLO must be called with the client already authenticated, " +
			"otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate " +
			"the client and select the RESP protocol version at the same time")
	}
	c.RESP3 = resp3
	c.name = string(name)
	proto := 2
	if resp3 {
		proto = 3
	}
	return resp.Map(
		resp.String("server"), resp.String("redis"),
		resp.String("version"), resp.String(redisVersion),
		resp.String("proto"), resp.Int(proto),
		resp.String("id"), resp.Int(c.ID),
		resp.String("mode"), resp.String("standalone"),
		resp.String("role"), resp.String("master"),
		resp.String("modules"), resp.Array(),
	), nil
}

func (c call) cmdClient(words [][]byte) (resp.Value, error) {
	sub := strings.ToUpper(string(words[1][:min(len(words[1]), maxCommandLen)]))
	want := map[string]int{"ID": 2, "GETNAME": 2, "SETNAME": 3, "SETINFO": 4, "HELP": 2}[sub]
	switch {
	case want == 0:
		return fail(unknownSubcommand("CLIENT", words[1]))
	case len(words) != want:
		return fail(arityError("client|" + strings.ToLower(sub)))
	}
	switch sub {
	case "ID":
		return resp.Int(c.ID), nil
	case "GETNAME":
		if c.name == "" {
			return resp.Null(), nil
		}
		return resp.String(c.name), nil
	case "SETNAME":
		if !isValidClientName(words[2]) {
			return fail(textBadName)
		}
		c.name = string(words[2])
		return okReply(), nil
	case "SETINFO": // The client's library name and version are accepted but ignored.
		return okReply(), nil
	default:
		return resp.Strings("CLIENT ID|GETNAME|SETNAME <name>|SETINFO <attribute> <value>"), nil
	}
}

func (c call) cmdTime([][]byte) (resp.Value, error) {
	now := time.Now()
	return resp.Strings(strconv.FormatInt(now.Unix(), 10), strconv.Itoa(now.Nanosecond()/1000)), nil
}
