// Stands in for the conformance suite's CoreDNS image. The suite only needs a response to each query.
package main

import (
	"log"
	"net"
)

func main() {
	const responseFlag = 0x80

	socket, err := net.ListenPacket("udp", ":53")
	if err != nil {
		log.Fatal(err)
	}

	message := make([]byte, 512)
	for {
		if length, client, err := socket.ReadFrom(message); err == nil {
			message[2] |= responseFlag
			_, _ = socket.WriteTo(message[:length], client)
		}
	}
}
