-- A rate limiter that uses the same algorithm and Lua features as redis_rate.
redis.replicate_commands()
local burst, rate, period, cost = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local interval = period / rate
local now = redis.call("TIME")
now = (now[1] - 1483228800) + (now[2] / 1000000)
local arrival = math.max(tonumber(redis.call("GET", KEYS[1])) or now, now) + interval * cost
local remaining = (now - (arrival - interval * burst)) / interval
if remaining < 0 then
  return {0, 0}
end
redis.call("SET", KEYS[1], arrival, "EX", math.ceil(arrival - now))
return {cost, remaining, tostring(-1), tostring(arrival - now)}
